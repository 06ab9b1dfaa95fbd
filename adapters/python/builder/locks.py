"""Reads lock files, and selects the locked packages that an app needs."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from .errors import BuildError
from .indexes import PYPI, Index, Table
from .requirements import (
    Requirements,
    hashes_of,
    is_directory,
    load,
    marker_of,
    name_of,
    specifier,
    table_line,
    with_markers,
)
from .tools import Tools

_PYPI_FILES = "https://files.pythonhosted.org/"
_TRUE = "python_version >= '0'"
_FALSE = "python_version < '0'"


@dataclass
class Package:
    # The requirement, with an exact version or a URL, and with the lock's marker.
    line: str
    hashes: list[str]
    # Without an index, the requirement has a URL, or the project's indexes are searched.
    index: Index | None = None
    # The URLs of its wheels and its source distribution, if the lock file has them.
    files: list[str] = field(default_factory=list)
    # Requirements, if the lock file has the dependency graph.
    dependencies: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return name_of(self.line)


@dataclass
class Lock:
    file: str
    packages: list[Package]
    # Without a dependency graph, any of these names may be needed.
    implied: list[str] = field(default_factory=list)
    constraints: list[str] = field(default_factory=list)

    def select(self, roots: list[str], is_excluded: Callable[[str], bool]) -> list[str]:
        """Returns the locked requirements that `roots` need, each with the markers on the paths that lead to it."""
        paths: dict[str, list[frozenset[str]]] = {}
        pending = [(line, frozenset[str]()) for line in [*roots, *self.implied]]
        while pending:
            line, path = pending.pop(0)
            name = name_of(line)
            path |= {marker_of(line)} - {""}
            if not is_excluded(name) and not any(known <= path for known in paths.setdefault(name, [])):
                paths[name].append(path)
                pending += [
                    (edge, path) for found in self.packages if found.name == name for edge in found.dependencies
                ]

        def condition(name: str) -> str:
            alternatives = (" and ".join(f"({marker})" for marker in sorted(path)) for path in paths[name])
            return " or ".join(alternatives) if all(paths[name]) else ""

        return [with_markers(found.line, condition(found.name)) for found in self.packages if found.name in paths]


def read(root: Path, declared: Requirements, tools: Tools) -> Lock | None:
    if declared.lock is None:
        return _hashed_list(declared.lines)

    file = declared.lock.name
    document = load(declared.lock, tools.parse_toml)
    try:
        if file == "uv.lock":
            return Lock(file, list(_uv_packages(root, declared.lock.parent, document, tools)))
        if file == "poetry.lock":
            return _without_ambiguous_forks(file, list(_poetry_packages(document)))
        if file == "pdm.lock":
            return Lock(file, list(_pdm_packages(root, document)))
        packages = list(_pipenv_packages(document) if file == "Pipfile.lock" else _pylock_packages(root, document))
    except (AttributeError, KeyError, TypeError) as error:
        raise BuildError(f"{file} has an unsupported format ({error!r}); create it again") from None

    direct = set(map(name_of, declared.lines))
    return Lock(file, packages, implied=[package.name for package in packages if package.name not in direct])


def _hashed_list(lines: list[str]) -> Lock | None:
    """A list with hashes is complete, because pip installs nothing else. A repository has no hash."""
    if not any(map(hashes_of, lines)) or not all(name_of(line) and (hashes_of(line) or "@" in line) for line in lines):
        return None
    packages = [Package(line.partition(" --hash")[0].strip(), hashes_of(line)) for line in lines]
    return Lock("requirements.txt", packages, implied=[package.name for package in packages])


def _uv_packages(root: Path, workspace: Path, document: Table, tools: Tools) -> Iterator[Package]:
    """uv evaluates the extras, groups and markers. For pylock.toml, it would download files that lack a hash."""
    options = ("--frozen", "--no-default-groups", "--no-emit-project", "--no-hashes", "--no-annotate", "--no-header")
    result = tools.uv("export", "--format", "requirements.txt", *options, cwd=root)
    if result.returncode != 0:
        raise BuildError(f"failed to read uv.lock:\n{result.stderr.strip()}")

    for line in result.stdout.splitlines():
        entries = [entry for entry in document["package"] if _is_exported_as(entry, line.partition(" ;")[0])]
        for entry in entries:
            source = entry["source"]
            files = [*entry.get("wheels", []), *([entry["sdist"]] if "sdist" in entry else [])]
            package = Package(line, [file["hash"] for file in files if "hash" in file])
            if "registry" in source:
                package.index = Index(source["registry"])
                package.files = [_location(workspace / source["registry"], file) for file in files]
            elif "path" in source:
                package.line = with_markers(f"{entry['name']} @ {_location(workspace, source)}", marker_of(line))
            # One version can come from a different index on each platform.
            if len(entries) > 1:
                package.line = with_markers(package.line, " or ".join(entry.get("resolution-markers", [])))

            for edges in (entry.get("dependencies", []), *entry.get("optional-dependencies", {}).values()):
                package.dependencies += [edge["name"] for edge in edges]
            yield package


def _is_exported_as(entry: Table, requirement: str) -> bool:
    source = entry["source"]
    if "registry" in source:
        return requirement == f"{entry['name']}=={entry['version']}"
    if "path" in source:
        return requirement.endswith(Path(source["path"]).name)
    return requirement.startswith(f"{entry['name']} @ ") and ("git" in source or "url" in source)


def _location(directory: Path, file: Table) -> str:
    return str(file.get("url") or (directory / file["path"]).resolve().as_uri())


def _pylock_packages(directory: Path, document: Table) -> Iterator[Package]:
    def membership(match: re.Match[str]) -> str:
        is_member = match[3] == "dependency_groups" and match[1] in document.get("default-groups", [])
        return _TRUE if is_member != bool(match[2]) else _FALSE

    if not document["lock-version"].startswith("1."):
        raise BuildError(f"lock-version {document['lock-version']} of pylock.toml is not supported")

    for entry in document.get("packages", []):
        if "directory" in entry:
            continue
        files = [*entry.get("wheels", []), *(entry[key] for key in ("sdist", "archive") if key in entry)]
        package = Package("", [f"{name}:{value}" for file in files for name, value in file.get("hashes", {}).items()])

        if vcs := entry.get("vcs"):
            table = {"git": _location(directory, vcs), "rev": vcs["commit-id"], "subdirectory": vcs.get("subdirectory")}
        elif archive := entry.get("archive"):
            table = {"url": _location(directory, archive), "subdirectory": archive.get("subdirectory")}
        else:
            table = {"version": f"=={entry['version']}"}
            package.files = [_location(directory, file) for file in files]
            is_from_pypi = all(url.startswith(_PYPI_FILES) for url in package.files)
            package.index = Index(PYPI if is_from_pypi else entry.get("index", ""))

        marker = re.sub(r"""["'](\S+)["'] (not )?in (extras|dependency_groups)""", membership, entry.get("marker", ""))
        package.line = with_markers(table_line(entry["name"], table), marker)
        yield package


def _pipenv_packages(document: Table) -> Iterator[Package]:
    sources = {source["name"]: source["url"] for source in document.get("_meta", {}).get("sources", [])}
    for name, entry in document["default"].items():
        if is_directory(entry):
            continue
        # Pipenv takes a package that names no index from the first.
        url = sources[entry["index"]] if "index" in entry else next(iter(sources.values()), PYPI)
        yield Package(table_line(name, entry), entry.get("hashes", []), Index(url))


def _poetry_packages(document: Table) -> Iterator[Package]:
    for entry in document["package"]:
        source = entry.get("source", {"type": "legacy", "url": PYPI})
        if source["type"] == "directory" or "main" not in entry.get("groups", ["main"]):
            continue

        table = {"subdirectory": source.get("subdirectory")}
        if source["type"] == "git":
            table |= {"git": source["url"], "rev": source.get("resolved_reference") or source["reference"]}
        else:
            table |= {"version": f"=={entry['version']}"} if source["type"] == "legacy" else {"url": source["url"]}
        markers = entry.get("markers", "")
        line = with_markers(
            table_line(entry["name"], table), markers if isinstance(markers, str) else markers.get("main")
        )

        # Before Poetry 1.3, the files were in a table of their own.
        files = entry["files"] if "files" in entry else document["metadata"]["files"][entry["name"]]
        index = Index(source["url"]) if source["type"] == "legacy" else None
        yield Package(line, [file["hash"] for file in files], index, dependencies=list(_poetry_edges(entry)))


def _poetry_edges(entry: Table) -> Iterator[str]:
    for name, value in entry.get("dependencies", {}).items():
        for edge in value if isinstance(value, list) else [value]:
            table = {"version": edge} if isinstance(edge, str) else edge
            # The lock has only the dependencies of the extras that are in use.
            marker = re.sub(r"""extra == ["'].*?["']""", _TRUE, table.get("markers", ""))
            yield with_markers(name + specifier(table.get("version", "*")), marker)


def _without_ambiguous_forks(file: str, packages: list[Package]) -> Lock:
    """Poetry 1 does not record where each version of a package applies. The last is taken, if its dependents agree."""
    last = {package.name: package for package in packages}
    kept = [package for package in packages if marker_of(package.line) or package is last[package.name]]
    forked = {package.name for package in packages if package not in kept}
    edges = [edge for package in kept for edge in package.dependencies if name_of(edge) in forked]
    return Lock(file, kept, constraints=edges)


def _pdm_packages(root: Path, document: Table) -> Iterator[Package]:
    """PDM records no index, and has a further entry for each set of a package's extras."""
    for entry in document["package"]:
        if is_directory(entry) or "default" not in entry.get("groups", ["default"]):
            continue

        table = {key: entry[key] for key in ("git", "url", "path", "subdirectory") if key in entry}
        if "revision" in entry and "git" not in entry:
            raise BuildError(f"pdm.lock takes {entry['name']} from a repository that is not Git; list a wheel of it")
        table |= {"rev": entry["revision"]} if "git" in entry else {"version": f"=={entry['version']}"}
        line = table_line(entry["name"], table).replace("file:///${PROJECT_ROOT}", root.resolve().as_uri())

        # Before PDM 2.8, the files were in a table of their own.
        older = document["metadata"].get("files", {}).get(f"{entry['name']} {entry.get('version')}", [])
        hashes = [file["hash"] for file in entry.get("files", older)]
        yield Package(with_markers(line, entry.get("marker")), hashes, dependencies=entry.get("dependencies", []))
