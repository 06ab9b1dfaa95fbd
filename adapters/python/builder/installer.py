"""Resolves and installs dependencies for the guest.

Many projects list the output of `pip freeze`, with packages that the app never imports. So a package that cannot be
installed is only recorded, and fails the build if the app imports it.
"""

import re
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from subprocess import CompletedProcess

from . import catalog, extensions
from .cache import digest
from .errors import BuildError, ResolutionError
from .packages import NATIVE_CODE, Installed, RustExtension
from .requirements import Requirements, name_of, read_text
from .tools import GUEST_PYTHON, Tools, progress
from .uv import Uv

# A native package's wheel for any interpreter has its pure fallback, and old releases have no wheels for new ones.
# A lock file may have the wheels of only one.
_WHEEL_PYTHONS = (GUEST_PYTHON, "3.13", "3.12", "3.11", "3.10", "3.9", "3.8", "3.7")
_PLATFORM = ("--python-platform", "x86_64-manylinux_2_28")
# uv exits with 1 if the requirements cannot be met, and with 2 after other errors, such as those of the network.
UNSATISFIABLE = 1
CONCURRENCY = 6
_EXCLUDED = catalog.SERVERS | catalog.C_PACKAGES
_HASH_MISMATCH = "Hash mismatch"

_BINARY_SUFFIXES = (".so", ".pyd", ".dylib", ".dll")
# Some of these differ between installations of one wheel.
_UNUSED_NAMES = ("RECORD", "componentize-py.toml", "uv_cache.json")
_UNUSED_SUFFIXES = (".c", ".cpp", ".exe", ".h", ".po", ".pxd", ".pyc", ".pyx")
BACKPORTED_IMPORT = re.compile(rf"^(?:import|from) ({'|'.join(catalog.BACKPORTS)})\b".encode(), re.MULTILINE)
_PYTHON_2_ERROR = re.compile(r"SyntaxError: (Missing parentheses|multiple exception types|leading zeros)")


def explain(stderr: str, summary: str, python: str = GUEST_PYTHON) -> str:
    """Returns a known cause of uv's failure in one line, and otherwise `summary` and all of `stderr`."""
    if invalid := re.search(r"Couldn't parse requirement.*?^\s*([^\n]+)\n\s*\^+$", stderr, re.DOTALL | re.MULTILINE):
        remedy = "replace git:// with git+https://" if "git://" in invalid[1] else "write it as NAME==VERSION"
        return f"the requirement `{invalid[1]}` is invalid; {remedy}"

    package = re.search(r"Failed to (?:download and )?build `(.+?)`", stderr)
    if package and _PYTHON_2_ERROR.search(stderr):
        return f"{package[1]} is written for Python 2, and apps run on Python {python}; upgrade it"
    if package and (exceptions := re.findall(r"^\s+([\w.]+Error: .+)", stderr, re.MULTILINE)):
        return f"{package[1]} fails to build from source with {exceptions[-1]}; try a later version"
    return f"{summary}:\n{stderr.strip()}"


def rust_extension(package: str, binary: Path, metadata: Path) -> RustExtension | None:
    """Recognises PyO3 by the source paths in a wheel's binary, which saves the download of each C package's source."""
    content = binary.read_bytes()
    tag = re.search(r"(?m)^Tag: cp3(\d+)-(\w+)-", read_text(metadata / "WHEEL"))
    pyo3 = re.search(rb"pyo3-(\d+)\.(\d+)\.", content)
    if not tag or not pyo3:
        return None
    return RustExtension(
        package=package,
        sdist="",
        hashes=[],
        checksum=digest([content]),
        python=f"3.{tag[1]}",
        is_abi3=tag[2] == "abi3",
        pyo3=[int(number) for number in pyo3.groups()],
        importers=[],
    )


class Installer:
    def __init__(self, root: Path, directory: Path, tools: Tools) -> None:
        self._root = root
        self._scratch = directory / "scratch"
        self._tools = tools
        self._result = Installed(directory / "site-packages")
        # The pins whose wheel for the guest's Python is not in the lock file.
        self._unlocked_wheels: set[str] = set()
        self._contents: list[str | bytes] = []
        self._backports: set[str] = set()

    def install(self, declared: Requirements) -> Installed:
        progress("Installing the dependencies")
        self._scratch.mkdir()
        self._result.directory.mkdir()
        self._uv = Uv(self._root, self._scratch, self._tools, declared)

        lines = [line for line in declared.lines if not self._omit(name_of(line))]
        pins = [line for line in declared.lines if line not in lines and re.fullmatch(r"[\w.-]+==[\w.]+", line)]
        lines = self._uv.requirements(lines, lambda name: name in _EXCLUDED)

        # WASI has no time zone database.
        self._install_all(self._resolve([*lines, "tzdata"], declared.constraints + pins))
        self._install_all(sorted({catalog.BACKPORTS[name] for name in self._backports - self._result.owners.keys()}))
        if self._result.extensions:
            self._find_importers()

        native = sorted(self._result.omitted.keys() & catalog.C_PACKAGES)
        self._result.warnings = declared.warnings
        if native:
            names = ", ".join(name + catalog.alternative(name) for name in native)
            self._result.warnings.append(f"native packages are not installed: {names}")
        self._result.digest = digest(self._contents)
        shutil.rmtree(self._scratch)
        return self._result

    def _omit(self, name: str) -> bool:
        if name in catalog.C_PACKAGES:
            self._result.omitted[name] = "it has native code"
        elif name in catalog.SERVERS:
            self._result.omitted[name] = "Coracle is the server"
        elif catalog.is_development_tool(name):
            self._result.omitted[name] = "it is a development tool"
        return name in self._result.omitted

    def _resolve(self, lines: list[str], constraints: list[str]) -> list[str]:
        result = self._compile(lines, constraints)
        if result.returncode == UNSATISFIABLE:
            with ThreadPoolExecutor(CONCURRENCY) as pool:
                probes = list(pool.map(lambda line: self._compile([line], [], "--no-deps"), lines))
            lines = [line for line, probe in zip(lines, probes, strict=True) if self._succeeded(line, probe)]
            result = self._compile(lines, constraints)

        # Frozen pins are complete, and work together even if their metadata disagrees.
        if result.returncode == UNSATISFIABLE and all("==" in line for line in lines[:-1]):
            frozen = self._compile(lines, [], "--no-deps")
            if frozen.returncode == 0:
                progress(f"Installing only the pinned versions, because they conflict:\n{result.stderr.strip()}")
                result = frozen

        if result.returncode != 0:
            error = ResolutionError if result.returncode == UNSATISFIABLE else BuildError
            summary = f"the dependencies cannot be resolved for Python {GUEST_PYTHON}{self._uv.hint()}"
            raise error(explain(result.stderr, summary))
        return self._uv.pins(result)

    def _compile(self, lines: list[str], constraints: list[str], *options: str) -> CompletedProcess[str]:
        excludes = ("--excludes", self._uv.write(sorted(_EXCLUDED)))
        return self._uv.compile(lines, constraints, *excludes, "--python-version", GUEST_PYTHON, *_PLATFORM, *options)

    def _succeeded(self, line: str, result: CompletedProcess[str]) -> bool:
        if result.returncode == UNSATISFIABLE:
            self._result.omitted[name_of(line)] = explain(result.stderr, "uv cannot install it")
            progress(f"Skipping {line.partition(' --')[0]}, which cannot be installed")
        elif result.returncode != 0:
            raise BuildError(explain(result.stderr, f"{line} cannot be installed"))
        return result.returncode == 0

    def _install_all(self, pins: list[str]) -> None:
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            targets = list(pool.map(self._download, pins))
        for pin, target in zip(pins, targets, strict=True):
            if target:
                self._merge(pin, target)

    def _download(self, pin: str) -> Path | None:
        target = Path(tempfile.mkdtemp(dir=self._scratch))
        mismatch = ""
        for version in _WHEEL_PYTHONS:
            options = ("--only-binary", ":all:", "--python-version", version, *_PLATFORM)
            result = self._uv.install([pin], "--target", target, *options)
            if result.returncode == 0:
                return target
            if _HASH_MISMATCH in result.stderr:
                mismatch = result.stderr
                if version == GUEST_PYTHON:
                    self._unlocked_wheels.add(pin)

        # Without a compiler, a source distribution builds its pure fallback, or fails quickly.
        result = self._uv.install([pin], "--target", target, env={"CC": "false", "CXX": "false", "CARGO": "false"})
        if result.returncode != 0 and (mismatch or _HASH_MISMATCH in result.stderr):
            raise BuildError((mismatch or result.stderr).strip())
        return target if self._succeeded(pin, result) else None

    def _merge(self, pin: str, target: Path) -> None:
        """Moves one package's files into site-packages, except those that the guest cannot use."""
        metadata = next(target.glob("*.dist-info"))
        owner = metadata.stem.replace("-", " ")
        binaries: dict[str, Path] = {}
        for path in sorted(path for path in target.rglob("*") if path.is_file()):
            relative = path.relative_to(target)
            top_level = relative.parts[0].partition(".")[0]
            if top_level in ("", "bin", "Scripts") or path.name in _UNUSED_NAMES:
                continue

            is_binary = path.suffix in _BINARY_SUFFIXES or ".so." in path.name
            if top_level.isidentifier() and (is_binary or path.suffix == ".py"):
                self._result.owners[top_level] = owner
            if is_binary:
                module = path.name.partition(".")[0]
                if not path.with_name(f"{module}.py").exists():
                    binaries[".".join([*relative.parent.parts, module])] = path
            elif path.suffix not in _UNUSED_SUFFIXES:
                content = path.read_bytes()
                self._contents += [relative.as_posix(), digest([content])]
                if path.suffix == ".py" and not {"test", "tests", "testing"} & set(relative.parts):
                    self._backports.update(name.decode() for name in BACKPORTED_IMPORT.findall(content))
                destination = self._result.directory / relative
                destination.parent.mkdir(parents=True, exist_ok=True)
                destination.write_bytes(content)

        for module, path in binaries.items():
            if len(binaries) == 1 and (extension := rust_extension(owner, path, metadata)):
                self._add_source(extension, pin)
                self._result.extensions[module] = extension
            else:
                self._result.unavailable[module] = NATIVE_CODE

    def _add_source(self, extension: RustExtension, pin: str) -> None:
        """Finds the source distribution in the index of the wheel. The project's hashes override that of the index."""
        result = self._compile([pin], [], "--no-deps", "--format", "pylock.toml")
        if result.returncode != 0:
            raise BuildError(explain(result.stderr, f"failed to find the source distribution of {pin}"))

        if sdist := self._tools.parse_toml(result.stdout)["packages"][0].get("sdist"):
            listed = [f"sha256:{value}" for name, value in sdist.get("hashes", {}).items() if name == "sha256"]
            locked = self._uv.hashes(pin)
            extension["sdist"] = sdist.get("url") or (self._root / sdist["path"]).resolve().as_uri()
            extension["hashes"] = [value for value in listed if not locked or value in locked] or locked
        if pin in self._unlocked_wheels and not extension["is_abi3"]:
            extension["python"] = GUEST_PYTHON

    def _find_importers(self) -> None:
        referenced: dict[str, set[str]] = {}
        for path in self._result.directory.rglob("*.py"):
            top_level = path.relative_to(self._result.directory).parts[0].removesuffix(".py")
            referenced.setdefault(top_level, set()).update(extensions.references(path.read_bytes()))

        for module, extension in self._result.extensions.items():
            importers = {module.partition(".")[0]}
            while found := {name for name, names in referenced.items() if names & importers} - importers:
                importers |= found
            extension["importers"] = sorted(importers)
