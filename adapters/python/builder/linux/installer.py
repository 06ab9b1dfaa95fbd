"""Installs the dependencies for the base image: as wheels, and from source where a package has none."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from subprocess import CompletedProcess

from .. import catalog
from ..errors import BuildError, PythonVersionError
from ..installer import BACKPORTED_IMPORT, CONCURRENCY, UNSATISFIABLE, explain
from ..requirements import Requirements, name_of
from ..tools import Tools, progress
from ..uv import Uv
from . import elf, layout, version
from .resolver import Resolver
from .target import Target

# Without a compiler, a source distribution builds its pure fallback, or fails quickly.
_NO_COMPILER = {"CC": "false", "CXX": "false", "CARGO": "false"}
# Debug information has the paths of the build.
_COMPILER = {"CFLAGS": "-O2 -g0", "CXXFLAGS": "-O2 -g0"}
# The first minor version whose base image lacks each module of `catalog.BACKPORTS`.
_REMOVED_IN = {"cgi": 13, "distutils": 12, "imghdr": 13, "pkg_resources": 12}


class Installer:
    def __init__(self, root: Path, directory: Path, tools: Tools, target: Target) -> None:
        self._root = root
        self._scratch = directory / "scratch"
        self._prefix = directory / "python"
        self._site = self._prefix / f"lib/python{target.version}/site-packages"
        self._tools = tools
        self._target = target

    def install(self, declared: Requirements, servers: list[str]) -> list[str]:
        """Returns warnings."""
        progress(f"Installing the dependencies for Python {self._target.version} on linux/{self._target.architecture}")
        self._scratch.mkdir()
        self._site.mkdir(parents=True)
        self._uv = Uv(self._root, self._scratch, self._tools, declared)
        resolver = Resolver(self._uv, self._target)

        self._install(resolver.resolve(declared, servers))
        if backports := self._backports():
            self._install(backports)
        layout.finish(self._prefix, self._site, self._target)
        shutil.rmtree(self._scratch)

        return declared.warnings + resolver.warnings

    def _install(self, pins: list[str]) -> None:
        # uv would build a repository for the host, even with --only-binary.
        sources = [pin for pin in pins if "==" not in pin and "/" in pin and ".whl" not in pin]
        wheels = [pin for pin in pins if pin not in sources]
        result = self._install_wheels(wheels, self._target)
        if result.returncode == UNSATISFIABLE:
            sources += self._without_wheels(wheels)
            result = self._install_wheels([pin for pin in pins if pin not in sources], self._target)
        if result.returncode != 0:
            raise BuildError(explain(result.stderr, "failed to install the dependencies", self._target.version))

        # Old releases of these take minutes to fail on a newer Python.
        native = [pin for pin in sources if name_of(pin) in catalog.NATIVE_PACKAGES]
        if native and not version.declared(self._root):
            self._suggest_version(native, pins)
        for pin in sources:
            if problem := self._build(pin):
                self._suggest_version([pin], pins)
                raise BuildError(problem, is_unsupported=True)

    def _install_wheels(self, pins: list[str], target: Target, *options: str) -> CompletedProcess[str]:
        return self._uv.install(pins, "--only-binary", ":all:", "--target", self._site, *target.uv_options(), *options)

    def _without_wheels(self, pins: list[str]) -> list[str]:
        def probe(pin: str) -> int:
            return self._install_wheels([pin], self._target, "--dry-run").returncode

        with ThreadPoolExecutor(CONCURRENCY) as pool:
            return [pin for pin, code in zip(pins, pool.map(probe, pins), strict=True) if code == UNSATISFIABLE]

    def _suggest_version(self, failed: list[str], pins: list[str]) -> None:
        """Raises an error if another Python has wheels for the failed pins and the well-known native ones."""
        needed = list(dict.fromkeys(failed + [pin for pin in pins if name_of(pin) in catalog.NATIVE_PACKAGES]))
        for other in self._target.alternatives():
            if self._install_wheels(needed, other, "--dry-run", "--reinstall").returncode == 0:
                names = ", ".join(pin.split()[0] for pin in failed)
                raise PythonVersionError(f"Python {self._target.version} has no wheels of {names}", other.version)

    def _build(self, pin: str) -> str | None:
        """Installs a source distribution, or returns why it cannot run in the image."""
        name = pin.split()[0]
        progress(f"Building {name} from source")
        built = self._scratch / "built"
        shutil.rmtree(built, ignore_errors=True)

        can_compile = self._target.can_compile()
        env = _COMPILER if can_compile else _NO_COMPILER
        result = self._uv.install([pin], "--target", built, env=env, python=self._target.build_interpreter())
        host = f"linux/{self._target.architecture} with Python {self._target.version}"
        if result.returncode != 0:
            hint = "" if can_compile else f" (native code can only be built on {host})"
            return explain(result.stderr, f"{name} has no wheel, and fails to build{hint}", self._target.version)

        for path in sorted(path for path in built.rglob("*") if path.is_file()):
            content = path.read_bytes()
            if not content.startswith(elf.MAGIC) and path.suffix not in (".so", ".pyd", ".dylib", ".dll"):
                continue
            if not can_compile:
                return f"{name} has native code and no wheel, so it can only be built on {host}"
            if library := elf.missing_library(content):
                return f"{name} has no wheel, and its build needs {library}, which the base image lacks"

        shutil.copytree(built, self._site, dirs_exist_ok=True)
        return None

    def _backports(self) -> list[str]:
        """Returns the packages for the modules that a dependency imports and this Python has removed."""
        removed = {name for name, minor in _REMOVED_IN.items() if self._target.minor >= minor}
        imported: set[str] = set()
        for path in self._site.rglob("*.py") if removed else ():
            if {"test", "tests", "testing"}.isdisjoint(path.relative_to(self._site).parts):
                imported.update(name.decode() for name in BACKPORTED_IMPORT.findall(path.read_bytes()))

        lines = {catalog.BACKPORTS[name] for name in imported & removed}
        return sorted(line for line in lines if not any(self._site.glob(f"{name_of(line).replace('-', '_')}-*")))
