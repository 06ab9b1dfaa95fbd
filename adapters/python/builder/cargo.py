"""Compiles a PyO3 crate into a shared library that componentize-py can link."""

import shutil
import subprocess
from os import environ
from pathlib import Path
from typing import Any

from .errors import BuildError, CompilationError
from .packages import RustExtension
from .requirements import TomlParser, read_text
from .tools import progress, run

_TARGET = "wasm32-wasip2"
# rustc would link a component. The engine provides libc and CPython, so their symbols remain imports.
_LINK_OPTIONS = (
    *("-Clinker=rust-lld", "-Clinker-flavor=wasm-ld", "-Clink-self-contained=no"),
    *("-Clink-arg=--experimental-pic", "-Clink-arg=--shared", "-Clink-arg=--unresolved-symbols=import-dynamic"),
    # Otherwise the library keeps all of std's WASI imports, and shares its statics with other extensions.
    *("-Clink-arg=--no-export-dynamic", "-Clink-arg=-Bsymbolic"),
)
_EMPTY_ARCHIVE = b"!<arch>\n"
_PYO3_CONFIG = """implementation=CPython
version={python}
abi3={is_abi3}
shared=true
pointer_width=32
suppress_build_script_link_lines=true
"""


def toolchain(directory: Path) -> str:
    """Returns the version of the Rust compiler that rustup selects in `directory`."""
    if not shutil.which("cargo") or not shutil.which("rustc"):
        raise BuildError(f"needs Rust to be compiled; install rustup, and run `rustup target add {_TARGET}`")

    libraries = run("rustc", "--print", "target-libdir", "--target", _TARGET, cwd=directory)
    if libraries.returncode != 0 or not Path(libraries.stdout.strip()).is_dir():
        raise BuildError(f"needs Rust's WASI target to be compiled; run `rustup target add {_TARGET}`")
    return run("rustc", "--version", cwd=directory).stdout.strip()


def compile_library(source: Path, extension: RustExtension, work: Path, parse_toml: TomlParser) -> Path:
    """Cargo runs in `work`, so that the package's own rust-toolchain.toml and Cargo configuration do not apply."""
    manifest, features = _find_crate(source, parse_toml)
    (work / "libc.a").write_bytes(_EMPTY_ARCHIVE)
    config = _PYO3_CONFIG.format(python=extension["python"], is_abi3=str(extension["is_abi3"]).lower())
    (work / "pyo3.txt").write_text(config)

    # Unlike a compiler's error, one of the network may not recur.
    fetched = run("cargo", "fetch", "--manifest-path", manifest, "--target", _TARGET, cwd=work)
    if fetched.returncode != 0:
        raise BuildError(f"needs crates that cargo failed to fetch:\n{fetched.stderr.strip()}")

    command: list[str | Path] = ["cargo", "rustc", "--release", "--lib", "--crate-type", "cdylib", "--color", "never"]
    command += ["--manifest-path", manifest, "--features", ",".join(features), "--target", _TARGET]
    command += ["--target-dir", work / "target", "--", "-L", work, *_LINK_OPTIONS]
    env = {**environ, "PYO3_CONFIG_FILE": str(work / "pyo3.txt"), "CARGO_ENCODED_RUSTFLAGS": "-Crelocation-model=pic"}
    log = ""
    with subprocess.Popen(command, cwd=work, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        for line in (line.decode(errors="replace") for line in process.stdout or ()):
            log += line
            if line.lstrip().startswith("Compiling "):
                progress(line.partition(" (")[0].rstrip())

    if process.returncode < 0 or "(signal: " in log:
        raise BuildError("was not compiled, because the compiler was killed")
    if process.returncode != 0:
        raise CompilationError(log)
    return next((work / "target" / _TARGET / "release").glob("*.wasm"))


def _find_crate(source: Path, parse_toml: TomlParser) -> tuple[Path, list[str]]:
    """Returns the manifest and the features that maturin or setuptools-rust would build."""
    pyproject = source / "pyproject.toml"
    tool: dict[str, Any] = parse_toml(read_text(pyproject)).get("tool", {}) if pyproject.is_file() else {}
    settings = tool.get("maturin") or tool.get("setuptools-rust", {}).get("ext-modules", [{}])[0]

    manifests = sorted(source.rglob("Cargo.toml"), key=lambda path: (len(path.parts), path))
    if not manifests:
        raise CompilationError("error: the source distribution has no Cargo.toml")
    configured = settings.get("manifest-path") or settings.get("path")
    libraries = [path for path in manifests if "cdylib" in read_text(path)]
    manifest = source / configured if configured else (libraries or manifests)[0]

    # Cargo would look for a workspace above the cache.
    if not any("workspace" in parse_toml(read_text(path)) for path in manifests if path.parent in manifest.parents):
        manifest.write_text(read_text(manifest) + "\n[workspace]\n", "utf-8")
    # maturin also has tables here, for features that depend on the Python version.
    return manifest, [feature for feature in settings.get("features", []) if isinstance(feature, str)]
