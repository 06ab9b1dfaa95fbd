"""Builds the dependencies' Rust extensions for WASI, once for all projects.

An extension that cannot be built is only recorded, and fails the build if the app imports it.
"""

import re
import shutil
from pathlib import Path

from .cache import Cache, builder_digest, digest
from .errors import BuildError, CompilationError
from .packages import Installed, RustExtension
from .project import Project
from .tools import GUEST_PYTHON, Tools, progress

# Frameworks also import modules by names in strings.
_REFERENCE = re.compile(rb"""(?:\bimport +|\bfrom +|, *|["'])([A-Za-z_]\w*)""")
# Earlier versions use a part of std that is unstable for WASI 0.2.
_OLDEST_PYO3 = [0, 27]
_LIBRARY = "extension.wasm"
_LOG = "cargo.log"


def references(source: bytes) -> set[str]:
    """Returns a superset of the top-level modules that a file imports."""
    return {name.decode() for name in _REFERENCE.findall(source)}


def used_by(project: Project, installed: Installed) -> dict[str, RustExtension]:
    """Leaves out the extensions that neither the project nor its imports refer to, as `pip freeze` lists them."""
    if not installed.extensions:
        return {}
    names = references(b"\n".join((project.root / file).read_bytes() for file in project.sources))
    return {module: found for module, found in installed.extensions.items() if names.intersection(found["importers"])}


def obstacle(extension: RustExtension, cache: Cache) -> str | None:
    """Returns why a build cannot start, as a predicate of the package."""
    try:
        if not (cache.root / "extensions" / _key(extension)).is_dir():
            _check_prerequisites(extension, cache)
    except BuildError as error:
        return str(error)
    return None


def build(project: Project, installed: Installed, cache: Cache, tools: Tools) -> dict[str, Path]:
    """Returns the library of each module, and adds the failures to `installed.unavailable`."""
    libraries = {}
    for module, extension in used_by(project, installed).items():
        try:
            libraries[module] = _library(extension, cache, tools)
        except BuildError as error:
            installed.unavailable[module] = str(error)
    return libraries


def _library(extension: RustExtension, cache: Cache, tools: Tools) -> Path:
    def fill(directory: Path) -> None:
        # An edit saves the imports of these modules.
        from . import cargo, sdist

        # A failure is cached too, or each edit of an app that works without the extension would repeat it.
        failure_key = digest([key, _check_prerequisites(extension, cache)])
        if (cache.root / "failed-extensions" / failure_key).is_dir():
            raise _failure(cache.root / "failed-extensions" / failure_key)

        progress(f"Compiling {extension['package']} for WebAssembly, which can take minutes and is done only once")
        work = directory.resolve() / "work"
        work.mkdir()
        source = sdist.download(extension["sdist"], extension["hashes"], work, tools)
        try:
            cargo.compile_library(source, extension, work, tools.parse_toml).rename(directory / _LIBRARY)
        except CompilationError as error:
            log = str(error)
            raise _failure(cache.entry("failed-extensions", failure_key, lambda entry: _save(entry, log))) from None
        shutil.rmtree(work)

    key = _key(extension)
    return cache.entry("extensions", key, fill) / _LIBRARY


def _check_prerequisites(extension: RustExtension, cache: Cache) -> str:
    """Returns the version of Rust."""
    from . import cargo

    supports_guest = extension["is_abi3"] or extension["python"] == GUEST_PYTHON
    if not supports_guest or extension["pyo3"] < _OLDEST_PYO3:
        raise BuildError(f"has native code that is too old to compile for Python {GUEST_PYTHON} in WebAssembly")
    return cargo.toolchain(cache.root)


def _key(extension: RustExtension) -> str:
    source = extension["hashes"] or [extension["sdist"]]
    return digest([builder_digest("cargo"), GUEST_PYTHON, extension["checksum"], *source])


def _save(entry: Path, log: str) -> None:
    (entry / _LOG).write_text(log, "utf-8")


def _failure(entry: Path) -> BuildError:
    cause = re.search(r"(?m)^error(?:\[\w+\])?: (.+)", (entry / _LOG).read_text("utf-8"))
    summary = f": {cause[1]}" if cause else ""
    return BuildError(f"failed to compile for WebAssembly{summary} (see {entry / _LOG}; delete its directory to retry)")
