"""Reads a project's dependencies from whichever files declare them."""

import ast
import codecs
import contextlib
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from . import indexes
from .errors import BuildError
from .indexes import Index, Table

TomlParser = Callable[[str], Table]

_MANIFESTS = ("pyproject.toml", "uv.toml", "Pipfile", "setup.py")
_LOCKS = ("poetry.lock", "pdm.lock", "Pipfile.lock", "pylock.toml")
_ARCHIVES = (".whl", ".tar.gz", ".zip")
# The lists that count if no manifest declares a dependency. Of each group, the first that exists is read.
_PRODUCTION_LISTS = tuple(
    f"requirements{separator}{name}.txt" for name in ("production", "prod") for separator in "/-_"
)
_BASE_LISTS = (
    *(f"requirements{separator}{name}.txt" for name in ("base", "common") for separator in "/-_"),
    "requirements/main.txt",
    "requirements/requirements.txt",
    "requirement.txt",
    "Requirements.txt",
)
# Pipenv also accepts each marker as a key of a dependency.
_MARKER_KEYS = re.compile(r"os_name|sys_platform|platform_\w+|python_(full_)?version|implementation_(name|version)")
_OTHER_KEYS = frozenset(
    """
    allow-prereleases branch develop editable extras file git hashes index marker markers optional path platform python
    ref rev source subdirectory tag url version workspace
    """.split()
)


@dataclass
class Requirements:
    """Lines in the format of requirements.txt."""

    lines: list[str] = field(default_factory=list)
    constraints: list[str] = field(default_factory=list)
    options: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # The manifests' indexes, by their names in lower case.
    indexes: dict[str, Index] = field(default_factory=dict)
    # The indexes to which a name, or a glob pattern of names, is bound. Each has a marker, or "".
    sources: dict[str, list[tuple[Index, str]]] = field(default_factory=dict)
    # The lock file that belongs to the lines.
    lock: Path | None = None


def inputs(root: Path) -> list[str | bytes]:
    """Returns everything that `read` depends on, without the cost of parsing TOML."""
    listed = Requirements()
    if (root / "requirements.txt").is_file():
        _read_list(root, root / "requirements.txt", listed, listed.lines, ())
    if not listed.lines:
        # A manifest may take precedence, so `read` reports the errors.
        with contextlib.suppress(BuildError):
            _read_other_list(root, listed)

    locations = [line.rpartition("@")[2].partition(" ;")[0].strip() for line in listed.lines if "://" not in line]
    archives = [location for location in locations if location.endswith(_ARCHIVES)]
    for name in ("pyproject.toml", "Pipfile"):
        if (root / name).is_file():
            archives += re.findall(r"""\b(?:path|file)\s*=\s*["'](.+?)["']""", read_text(root / name))
    files = [_uv_lock(root), *(root / name for name in (*_MANIFESTS, *_LOCKS, *archives))]
    return [repr(listed), *(path.read_bytes() if path.is_file() else b"" for path in files)]


def read(root: Path, parse_toml: TomlParser) -> Requirements:
    result = Requirements()
    has_list = (root / "requirements.txt").is_file()
    includes_project = has_list and _read_list(root, root / "requirements.txt", result, result.lines, ())

    # A list that is exported from pyproject.toml has lost the packages' indexes.
    pyproject = load(root / "pyproject.toml", parse_toml)
    _read_sources(pyproject, result)
    result.options[:0] = indexes.uv_options(load(root / "uv.toml", parse_toml) or _tool(pyproject, "uv"))

    locks = []
    if includes_project or not result.lines:
        # The first manifest that declares any dependencies counts, whatever requirements.txt adds.
        listed = result.lines
        result.lines = []
        _read_pyproject(pyproject, result)
        if result.lines:
            locks = [_uv_lock(root), root / "poetry.lock", root / "pdm.lock"]
        else:
            _read_pipfile(load(root / "Pipfile", parse_toml), result)
            locks = [root / "Pipfile.lock"]
        if not result.lines and (root / "setup.py").is_file():
            result.lines += _install_requires(read_text(root / "setup.py"))
        result.lines = listed + result.lines
    if not result.lines:
        _read_other_list(root, result)

    result.lock = next((path for path in (*locks, root / "pylock.toml") if path.is_file()), None)
    return result


def load(path: Path, parse_toml: TomlParser) -> Table:
    """Returns an empty table if the file does not exist."""
    parse = json.loads if path.name == "Pipfile.lock" else parse_toml
    try:
        return parse(read_text(path)) if path.is_file() else {}
    except ValueError as error:
        raise BuildError(f"{path.name} is invalid: {error}") from None


def name_of(line: str) -> str:
    """Returns the normalised name of a requirement, or "" for a bare path or URL."""
    match = re.match(r"([A-Za-z0-9][\w.-]*)(?=$|[\s\[(<>=!~;@])", line)
    return re.sub(r"[-_.]+", "-", match[1]).lower() if match and not match[1].endswith(".whl") else ""


def hashes_of(line: str) -> list[str]:
    return re.findall(r"--hash[= ](\S+)", line)


def marker_of(line: str) -> str:
    return line.partition(" --hash")[0].partition(";")[2].strip()


def with_markers(line: str, *markers: str | None) -> str:
    """Returns a requirement that applies only where its own marker and all of `markers` do."""
    conditions = [marker for marker in (marker_of(line), *markers) if marker]
    combined = " and ".join(f"({marker})" if len(conditions) > 1 else marker for marker in conditions)
    return line.partition(";")[0].strip() + (f" ; {combined}" if combined else "")


def read_text(path: Path) -> str:
    content = path.read_bytes()
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace").replace("\r\n", "\n")


def _read_other_list(root: Path, result: Requirements) -> None:
    def read_first(paths: list[Path]) -> None:
        if path := next((path for path in paths if path.is_file()), None):
            _read_list(root, path, result, result.lines, ())

    read_first([root / name for name in _PRODUCTION_LISTS])
    production = result.lines
    result.lines = []
    beside_django = [script.with_name("requirements.txt") for script in sorted(root.glob("*/manage.py"))]
    read_first([*(root / name for name in _BASE_LISTS), *beside_django])

    # The production list may include the base list, pin its packages, or only add to it.
    names = set(map(name_of, production)) - {""}
    result.lines = production + [line for line in result.lines if line not in production and name_of(line) not in names]


def _read_list(root: Path, path: Path, result: Requirements, lines: list[str], parents: tuple[Path, ...]) -> bool:
    """Returns whether the list includes the project itself."""
    if path.resolve() in parents:
        raise BuildError(f"{path.name} includes itself")
    if not path.is_file():
        raise BuildError(f"{parents[-1].name} includes {path}, which does not exist")

    includes_project = False
    for raw_line in read_text(path).replace("\\\n", " ").splitlines():
        line = re.sub(r"^(-e|--editable)[\s=]*|(^|\s)#.*", "", raw_line.strip()).strip()
        location = line.removeprefix("file:").partition("[")[0]
        if match := re.fullmatch(r"(-r|--requirement|-c|--constraint)[\s=]*(.+)", line):
            target = result.constraints if match[1] in ("-c", "--constraint") else lines
            includes_project |= _read_list(root, path.parent / match[2], result, target, (*parents, path.resolve()))
        elif line.startswith("-"):
            result.options.append(line)
        elif location in (".", "./"):
            includes_project = True
        elif line and not name_of(line) and "://" not in line and (root / location).is_dir():
            result.warnings.append(_local_directory(location))
        elif re.search(r"@ file://.*[_-]\d+/work\b", line):
            # In a conda environment, `pip freeze` prints the directories in which the packages were built.
            lines.append(name_of(line))
        elif line:
            lines.append(line)
    return includes_project


def _uv_lock(root: Path) -> Path:
    """Returns the path of the project's uv.lock, or of that of the workspace whose member it is."""
    for parent in () if (root / "uv.lock").is_file() else root.resolve().parents:
        member = re.escape(root.resolve().relative_to(parent).as_posix())
        lock = parent / "uv.lock"
        if lock.is_file() and re.search(rf'(?m)^source = {{ (editable|virtual) = "{member}" }}', read_text(lock)):
            return lock
    return root / "uv.lock"


def _tool(pyproject: Table, name: str) -> Table:
    table: Table = pyproject.get("tool", {}).get(name, {})
    return table


def _tables(dependencies: Table) -> list[tuple[str, Table]]:
    """Flattens a section whose values are versions, tables, or lists of alternative tables."""
    return [
        (name, {"version": item} if isinstance(item, str) else item)
        for name, value in dependencies.items()
        for item in (value if isinstance(value, list) else [value])
        if name != "python"
    ]


def _source_tables(pyproject: Table) -> list[tuple[str, Table]]:
    """Returns the tables that can give a dependency a source. Those of an extra or a group do not apply."""
    tables = _tables(_tool(pyproject, "uv").get("sources", {}))
    tables += _tables(_tool(pyproject, "poetry").get("dependencies", {}))
    return [(name, table) for name, table in tables if not {"extra", "group"} & table.keys()]


def _read_sources(pyproject: Table, result: Requirements) -> None:
    result.indexes["pypi"] = Index(indexes.PYPI)
    for tool, key in (("poetry", "source"), ("pdm", "source"), ("uv", "index")):
        result.indexes |= indexes.named(_tool(pyproject, tool).get(key, []))
    for name, table in _source_tables(pyproject):
        _bind(name, table, result)

    for source in _tool(pyproject, "pdm").get("source", []):
        for pattern in source.get("include_packages", []):
            result.sources[re.sub(r"[-_.]+", "-", pattern).lower()] = [(result.indexes[source["name"].lower()], "")]


def _bind(name: str, table: Table, result: Requirements) -> None:
    if index := table.get("index") or table.get("source"):
        if index.lower() not in result.indexes:
            raise BuildError(f"{name} comes from the index {index}, which the project does not define; add it")
        marker = marker_of(with_markers(name, *_markers(table)))
        result.sources.setdefault(name_of(name), []).append((result.indexes[index.lower()], marker))


def _read_pyproject(pyproject: Table, result: Requirements) -> None:
    sources = _source_tables(pyproject)
    for line in pyproject.get("project", {}).get("dependencies", []):
        tables = [table for name, table in sources if name_of(name) == name_of(line)]
        direct = [table for table in tables if {"git", "url", "path", "workspace"} & table.keys()]
        for table in direct:
            name_and_extras = re.split(r"[\s(<>=!~;@]+(?![^\[]*\])", line)[0]
            _add_table(name_and_extras, table, result, marker_of(line))
        # Where the marker of no source applies, the package comes from an index.
        if all(map(_markers, direct)):
            result.lines.append(line)

    if not result.lines:
        for name, table in _tables(_tool(pyproject, "poetry").get("dependencies", {})):
            _add_table(name, table, result)

    if tables := _tool(pyproject, "poetry").get("source", []):
        result.options += indexes.poetry_options(tables)
    if tables := _tool(pyproject, "pdm").get("source", []):
        result.options += indexes.pdm_options(tables)


def _read_pipfile(pipfile: Table, result: Requirements) -> None:
    result.indexes |= indexes.named(pipfile.get("source", []))
    result.options += indexes.private_first(pipfile.get("source", []))
    for name, table in _tables(pipfile.get("packages", {})):
        _bind(name, table, result)
        _add_table(name, table, result)


def _add_table(name: str, table: Table, result: Requirements, marker: str = "") -> None:
    if table.get("optional") or "." in (table.get("path"), table.get("file")):
        return
    if is_directory(table):
        result.warnings.append(_local_directory(table.get("path", name)))
    else:
        result.lines.append(with_markers(table_line(name, table), marker))


def is_directory(table: Table) -> bool:
    path = table.get("path") or table.get("file", "")
    return "workspace" in table or (bool(path) and "://" not in path and not path.endswith(_ARCHIVES))


def table_line(name: str, table: Table) -> str:
    """Translates a dependency from the notation of Poetry, Pipenv or uv's sources."""
    if unknown := [key for key in table if key not in _OTHER_KEYS and not _MARKER_KEYS.fullmatch(key)]:
        raise BuildError(f"the key `{unknown[0]}` of the dependency {name} is not supported; add a requirements.txt")

    line = name + (f"[{','.join(table['extras'])}]" if table.get("extras") else "")
    subdirectory = f"#subdirectory={table['subdirectory']}" if table.get("subdirectory") else ""
    if "git" in table:
        # git@HOST:PATH is not a URL.
        url = re.sub(r"^(\w+@[\w.-]+):", r"ssh://\1/", table["git"].removeprefix("git+"))
        revision = next((f"@{table[key]}" for key in ("rev", "ref", "tag", "branch") if key in table), "")
        line += f" @ git+{url}{revision}{subdirectory}"
    elif location := table.get("url") or table.get("file") or table.get("path"):
        line += f" @ {location}{subdirectory}"
    elif "://" in table.get("version", ""):
        raise BuildError(f"the version of the dependency {name} is a URL; move it to the key `git` or `file`")
    else:
        line += specifier(table.get("version", "*"))
    return with_markers(line, *_markers(table))


def _markers(table: Table) -> list[str]:
    markers = [table[key] for key in ("marker", "markers") if key in table]
    markers += [f"{key} {value}" for key, value in table.items() if _MARKER_KEYS.fullmatch(key)]
    if "platform" in table:
        markers.append(f"sys_platform == '{table['platform']}'")
    if table.get("python", "*") != "*":
        markers.append(" or ".join(map(_python_marker, re.split(r"\|+", table["python"]))))
    return markers


def _python_marker(constraint: str) -> str:
    """In Poetry, `<=3.9` includes 3.9.1."""
    return " and ".join(
        f"python_{'full_' if version.count('.') > 1 else ''}version {operator} '{version}'"
        for operator, version in re.findall(r"([<>=!~]+)([^,]+)", specifier(constraint))
    )


def specifier(constraint: str) -> str:
    """Translates Poetry's constraints to PEP 440. Of alternatives, it takes the last."""
    clauses = []
    for operator, version in re.findall(r"([\^~<>=!]*)\s*(\d[^\s,]*)", constraint.rpartition("|")[2]):
        numbers = [int(number) for number in re.findall(r"(?:^|\.)(\d+)", version)]
        if operator in ("^", "~"):
            first_nonzero = next((index for index, number in enumerate(numbers) if number), len(numbers) - 1)
            index = first_nonzero if operator == "^" else min(1, len(numbers) - 1)
            clauses.append(f">={version},<{'.'.join(map(str, [*numbers[:index], numbers[index] + 1]))}")
        else:
            clauses.append(("==" if operator in ("", "=") else operator) + version)
    return ",".join(clauses)


def _install_requires(setup: str) -> list[str]:
    try:
        keywords = (node for node in ast.walk(ast.parse(setup)) if isinstance(node, ast.keyword))
        return next((list(ast.literal_eval(node.value)) for node in keywords if node.arg == "install_requires"), [])
    except (SyntaxError, ValueError):
        raise BuildError("install_requires of setup.py is not a plain list; add a requirements.txt") from None


def _local_directory(path: str) -> str:
    return f"the dependency {path} is a directory, and is not installed; build a wheel of it, and list that file"
