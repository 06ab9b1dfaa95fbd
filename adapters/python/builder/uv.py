"""Resolves and installs packages with uv, each from the source that the project names and with its hashes."""

import fnmatch
import html
import json
import os
import re
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from subprocess import CompletedProcess

from . import locks
from .errors import BuildError
from .indexes import PYPI, Index, canonical
from .requirements import Requirements, hashes_of, marker_of, name_of, with_markers
from .tools import Tools

_INDEX_OPTION = re.compile(r"(-i|--index-url|--extra-index-url)[\s=]*[\"']?([^\s\"']+)[\"']?")
_PIN = re.compile(r"(?m)^(\S.*)(?:\n +# from (\S+))?")


class Uv:
    """A pin is a line of uv's resolution. It is installed from the index in which it was resolved."""

    def __init__(self, root: Path, scratch: Path, tools: Tools, declared: Requirements) -> None:
        self._root = root
        self._scratch = scratch
        self._tools = tools
        self._lock = locks.read(root, declared, tools)
        self._public = Index(tools.public_index())
        self._unlocked: set[str] = set()
        # The index in which each pin was resolved.
        self._origins: dict[str, str] = {}

        # By their URLs as uv prints them.
        self._indexes = {canonical(index.url): index for index in declared.indexes.values()}
        self._indexes |= dict.fromkeys((PYPI, canonical(self._public.url)), self._public)
        self._options: list[str] = []
        self._env: dict[str, str] = {}
        for option in re.split(r"\s+(?=-)", " ".join(declared.options)):
            self._add_option(option)

        # The indexes that a package is bound to, each with a marker.
        self._sources = {
            name: [(self._indexes[canonical(index.url)], marker) for index, marker in bindings]
            for name, bindings in declared.sources.items()
        }
        # By package name, or by file name for a bare path or URL.
        self._hashes: dict[str, list[str]] = {}
        for line in declared.lines + declared.constraints:
            self._hashes.setdefault(name_of(line) or _file_name(line), []).extend(hashes_of(line))
        self._locked_versions: list[str] = []
        if self._lock:
            self._add_lock(self._lock)

    def requirements(self, roots: list[str], is_excluded: Callable[[str], bool]) -> list[str]:
        """Returns what to resolve. With a lock file, that is its packages, and the roots, which detect a stale one."""
        if not self._lock:
            return roots
        locked = {package.name for package in self._lock.packages}
        self._unlocked = set(map(name_of, roots)) - locked
        checked = [line for line in roots if name_of(line) in self._unlocked or "@" not in line]
        return self._lock.select(roots, is_excluded) + [line for line in checked if name_of(line)]

    def compile(
        self, lines: list[str], constraints: list[str], *options: str, python: str | None = None, is_extra: bool = False
    ) -> CompletedProcess[str]:
        """With a lock file, adds no dependencies, unless the lines are Coracle's own, which `is_extra` means."""
        if self._lock:
            constraints = constraints + self._lock.constraints + self._locked_versions
            if not is_extra and "--no-deps" not in options:
                options += ("--no-deps",)

        # uv binds only the direct requirements of a pyproject.toml to an index.
        bound = [line for line in lines if " @ " not in line and self._bindings(name_of(line))]
        sources = {name_of(line): self._bindings(name_of(line)) for line in bound}
        inputs = (self.write([*self._options, *lines]), *self._project(bound, sources))
        options += ("--constraints", self.write(constraints), "--no-annotate", "--no-header", "--emit-index-annotation")
        return self._tools.uv("pip", "compile", *inputs, *options, cwd=self._root, env=self._env, python=python)

    def pins(self, resolution: CompletedProcess[str]) -> list[str]:
        pins = {pin: canonical(url) for pin, url in _PIN.findall(resolution.stdout)}
        for pin, url in pins.items():
            name = name_of(pin)
            if self._lock and name in self._unlocked:
                raise BuildError(f"{self._lock.file} lacks {name}; update that file")
            required = [index for index, marker in self._bindings(name) if not marker]
            if not self._lock and url and required and self._indexes.get(url) not in required:
                raise BuildError(f"{name} would not come from its own index; add {name} to the project's dependencies")

        self._origins |= pins
        return list(pins)

    def hashes(self, pin: str) -> list[str]:
        """Returns the permitted hashes, as ALGORITHM:DIGEST. Those of a name do not apply to a substitute."""
        if pin not in self._origins:
            return []
        return self._hashes.get(name_of(pin)) or self._hashes.get(_file_name(pin), [])

    def is_public(self, pin: str) -> bool:
        """Returns whether the pin was resolved in PyPI, or in the host's mirror."""
        return self._indexes.get(self._origins[pin]) is self._public

    def install(
        self, pins: list[str], *options: str | Path, env: Mapping[str, str] | None = None, python: str | None = None
    ) -> CompletedProcess[str]:
        lines = [" --hash=".join([pin, *self.hashes(pin)]) for pin in pins]
        bound = [pin for pin in pins if self._origins.get(pin) in self._indexes]
        project = self._project(bound, {name_of(pin): [(self._indexes[self._origins[pin]], "")] for pin in bound})
        inputs = [f"--requirements={path}" for path in (self.write([*self._options, *lines]), *project)]
        env = {**self._env, "UV_NO_VERIFY_HASHES": "false", **(env or {})}
        return self._tools.uv("pip", "install", "--no-deps", *inputs, *options, cwd=self._root, env=env, python=python)

    def hint(self) -> str:
        """Returns a remark to append to a failed resolution's summary."""
        return f" (if {self._lock.file} is out of date, update it)" if self._lock else ""

    def write(self, lines: list[str], name: str = "requirements.txt") -> str:
        path = Path(tempfile.mkdtemp(dir=self._scratch), name).resolve()
        path.write_text("\n".join(lines), "utf-8")
        return str(path)

    def _add_option(self, option: str) -> None:
        match = _INDEX_OPTION.fullmatch(option)
        if not match:
            self._options.append(option)
            return

        url = os.path.expandvars(match[2])
        index = self._indexes.setdefault(canonical(url), Index(url))
        if match[1] == "--extra-index-url":
            self._options.append(f"--extra-index-url {index.url}")
        elif index is not self._public:
            # As a line of the file, it would yield to the index that the host is configured with.
            self._env["UV_DEFAULT_INDEX"] = f"{index.name}={index.url}" if _is_valid_name(index.name) else index.url

    def _add_lock(self, lock: locks.Lock) -> None:
        sources: dict[str, list[tuple[Index, str]]] = {}
        names = [package.name for package in lock.packages]
        for package in lock.packages:
            # The version also holds for Coracle's own requirements. A lock may have tzdata, but only for Windows.
            line = package.line if names.count(package.name) > 1 else package.line.partition(";")[0]
            self._locked_versions.append(line)
            self._hashes.setdefault(package.name, []).extend(package.hashes)

            # A package of PyPI can come from the host's mirror.
            index = package.index
            if package.files and not (index and self._indexes.get(canonical(index.url)) is self._public):
                links = [f'<a href="{html.escape(url)}"></a>' for url in package.files]
                index = Index(Path(self.write(links, "files.html")).as_uri(), is_flat=True)
            if index:
                url = os.path.expandvars(index.url)
                index = self._indexes.setdefault(canonical(url), Index(url, is_flat=index.is_flat))
                sources.setdefault(package.name, []).append((index, marker_of(line)))

        # Where PyPI is the only index, uv's own configuration may name the mirror.
        if set(self._indexes.values()) != {self._public}:
            # A lock that predates a package's move to a private index must not undo it.
            private = {name for name, found in sources.items() if any(index is not self._public for index, _ in found)}
            self._sources |= {
                name: found for name, found in sources.items() if name in private or not self._bindings(name)
            }

        # Coracle's own requirements, such as a server, need PyPI if the project uses it too.
        uses_pypi = any(index is self._public for bindings in sources.values() for index, _ in bindings)
        if uses_pypi and (default := self._env.pop("UV_DEFAULT_INDEX", None)):
            self._env["UV_INDEX"] = default

    def _bindings(self, name: str) -> list[tuple[Index, str]]:
        matches = (bindings for pattern, bindings in self._sources.items() if fnmatch.fnmatch(name, pattern))
        return self._sources.get(name) or next(matches, [])

    def _project(self, lines: list[str], sources: dict[str, list[tuple[Index, str]]]) -> list[str]:
        """Returns the path of a pyproject.toml that binds the requirements to their indexes, if there are any."""
        if not lines:
            return []

        dependencies = [with_markers(name_of(line), marker_of(line)) for line in lines]
        toml = ["[project]", 'name = "coracle-app"', 'version = "0"', f"dependencies = {json.dumps(dependencies)}"]
        names: dict[Index, str] = {}
        for package, bindings in sources.items():
            for index, marker in bindings:
                name = names.setdefault(index, index.name if _is_valid_name(index.name) else f"coracle-{len(names)}")
                toml += [f"[[tool.uv.sources.{package}]]", f'index = "{name}"']
                toml += [f"marker = {json.dumps(marker)}"] if marker else []

        for index, name in names.items():
            toml += ["[[tool.uv.index]]", f'name = "{name}"', f"url = {json.dumps(index.url)}"]
            toml += ["explicit = true", f'format = "{"flat" if index.is_flat else "simple"}"']
        return [self.write(toml, "pyproject.toml")]


def _file_name(line: str) -> str:
    return re.split(r"[\s#;]", line.rpartition("/")[2])[0]


def _is_valid_name(name: str) -> bool:
    return re.fullmatch(r"[A-Za-z0-9][\w.-]*", name, re.ASCII) is not None
