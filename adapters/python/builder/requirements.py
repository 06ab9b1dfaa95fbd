"""Reads a project's dependencies from whichever files declare them."""

import ast
import codecs
import contextlib
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .errors import BuildError

TomlParser = Callable[[str], dict[str, Any]]

_MANIFESTS = ("pyproject.toml", "uv.lock", "poetry.lock", "Pipfile", "Pipfile.lock", "setup.py")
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


@dataclass
class Requirements:
    """Lines in the format of requirements.txt."""

    lines: list[str] = field(default_factory=list)
    constraints: list[str] = field(default_factory=list)
    options: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def inputs(root: Path) -> list[str | bytes]:
    """Returns everything that `read` depends on, without the cost of parsing TOML."""
    listed = Requirements()
    if (root / "requirements.txt").is_file():
        _read_list(root, root / "requirements.txt", listed, listed.lines, ())
    if not listed.lines:
        # A manifest may take precedence, so `read` reports the errors.
        with contextlib.suppress(BuildError):
            _read_other_list(root, listed)

    archives = [line for line in listed.lines if line.endswith((".whl", ".tar.gz", ".zip")) and "://" not in line]
    for name in ("pyproject.toml", "Pipfile"):
        if (root / name).is_file():
            archives += re.findall(r"""\bpath\s*=\s*["'](.+?\.whl)["']""", read_text(root / name))
    files = [root / name for name in (*_MANIFESTS, *archives)]
    return [repr(listed), *(path.read_bytes() if path.is_file() else b"" for path in files)]


def read(root: Path, parse_toml: TomlParser) -> Requirements:
    def load(name: str) -> dict[str, Any]:
        parse = json.loads if name == "Pipfile.lock" else parse_toml
        try:
            return parse(read_text(root / name)) if (root / name).is_file() else {}
        except ValueError as error:
            raise BuildError(f"{name} is invalid: {error}") from None

    result = Requirements()
    if (root / "requirements.txt").is_file():
        includes_project = _read_list(root, root / "requirements.txt", result, result.lines, ())
        if result.lines and not includes_project:
            return result

    # The first manifest that declares any dependencies counts, whatever requirements.txt adds.
    listed = result.lines
    result.lines = []
    _read_pyproject(load("pyproject.toml"), load("uv.lock") or load("poetry.lock"), result)
    if not result.lines:
        packages = load("Pipfile.lock").get("default") or load("Pipfile").get("packages", {})
        for name, specification in packages.items():
            _add_table(name, specification, result)
        _add_indexes(load("Pipfile").get("source", []), result)
    if not result.lines and (root / "setup.py").is_file():
        result.lines += _install_requires(read_text(root / "setup.py"))
    result.lines = listed + result.lines
    if not result.lines:
        _read_other_list(root, result)
    return result


def name_of(line: str) -> str:
    """Returns the normalised name of a requirement, or "" for a bare path or URL."""
    match = re.match(r"([A-Za-z0-9][\w.-]*)(?=$|[\s\[(<>=!~;@])", line)
    return re.sub(r"[-_.]+", "-", match[1]).lower() if match and not match[1].endswith(".whl") else ""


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
        elif re.search(r"@ file://.*/(work|croot|build|conda-bld|tmp)\b", line):
            # In a conda environment, `pip freeze` prints the directories in which the packages were built.
            lines.append(name_of(line))
        elif line:
            lines.append(line)
    return includes_project


def _read_pyproject(pyproject: dict[str, Any], lock: dict[str, Any], result: Requirements) -> None:
    tool = pyproject.get("tool", {})
    sources = {name_of(name): source for name, source in tool.get("uv", {}).get("sources", {}).items()}
    for line in pyproject.get("project", {}).get("dependencies", []):
        source = sources.get(name_of(line))
        if isinstance(source, dict) and "index" not in source:
            _add_table(name_of(line), source, result)
        else:
            result.lines.append(line)

    if not result.lines:
        for name, value in tool.get("poetry", {}).get("dependencies", {}).items():
            # Alternatives are listed from the oldest Python to the newest.
            if name != "python":
                _add_table(name, value[-1] if isinstance(value, list) else value, result)

    _add_indexes([*tool.get("poetry", {}).get("source", []), *tool.get("uv", {}).get("index", [])], result)

    # Of several versions of a package, the last is for the newest Python. Only uv records where each applies.
    for name, package in {name_of(package["name"]): package for package in lock.get("package", [])}.items():
        source = package.get("source", {})
        if "git" in source or source.get("type") == "git":
            url, _, commit = source.get("git", "").partition("#")
            pin = f"git+{source.get('url', url.partition('?')[0])}@{source.get('resolved_reference', commit)}"
            result.lines = [f"{name} @ {pin}" if name_of(line) == name else line for line in result.lines]
        elif "resolution-markers" in package:
            result.constraints += [
                f"{name}=={fork['version']} ; {marker}"
                for fork in lock["package"]
                if fork["name"] == package["name"]
                for marker in fork.get("resolution-markers", [])
            ]
        elif "version" in package:
            result.constraints.append(f"{name}=={package['version']}")


def _add_indexes(indexes: list[dict[str, Any]], result: Requirements) -> None:
    """Omits PyPI, which every Pipfile lists: it would take precedence over the mirror that pip is configured with."""
    urls = [index["url"] for index in indexes if "url" in index and index.get("name", "").lower() != "pypi"]
    result.options += [f"--extra-index-url {url}" for url in urls]


def _add_table(name: str, value: str | dict[str, Any], result: Requirements) -> None:
    """Adds a dependency in the notation of Poetry, Pipenv or uv's sources."""
    table: dict[str, Any] = {"version": value} if isinstance(value, str) else value
    if table.get("optional") or table.get("path") == ".":
        return
    if table.get("workspace") or not table.get("path", ".whl").endswith(".whl"):
        result.warnings.append(_local_directory(table.get("path", name)))
        return

    line = name + (f"[{','.join(table['extras'])}]" if table.get("extras") else "")
    if "git" in table:
        revision = next((f"@{table[key]}" for key in ("rev", "ref", "tag", "branch") if key in table), "")
        line += f" @ git+{table['git'].removeprefix('git+')}{revision}"
    elif location := table.get("url") or table.get("file") or table.get("path"):
        line += f" @ {location}"
    else:
        line += specifier(table.get("version", "*"))

    markers = [table["markers"]] if "markers" in table else []
    if "platform" in table:
        markers.append(f"sys_platform == '{table['platform']}'")
    result.lines.append(line + (" ; " + " and ".join(f"({marker})" for marker in markers) if markers else ""))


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
