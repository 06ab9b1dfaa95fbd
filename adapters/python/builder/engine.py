"""Builds the engine: the interpreter, the adapter and the dependencies, pre-initialised."""

import json
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

from .cache import Cache, builder_digest, digest
from .errors import BuildError
from .packages import Installed
from .tools import COMPILER, Tools, progress, read_json, run

_GUEST = Path(__file__).resolve().parent.parent / "guest"
_WIT = _GUEST.parent.parent / "wit"

# The first packages are the least likely to be imported again (see `snapshot.resume`).
_FRAMEWORKS = ("flask", "starlette", "django", "sqlalchemy")
# Importing these changes the import system, or has no use.
_NOT_PRELOADED = ("pip", "pkg_resources", "setuptools", "test", "tests", "docs", "examples")

_COMPONENTIZE = """
import pathlib, sys
sys.path.insert(0, sys.argv.pop(1))
import componentize_py, wasmtime
extension = wasmtime.wat2wasm(pathlib.Path(sys.argv.pop(1)).read_text("utf-8"))
pathlib.Path("work/_coracle_kdf.cpython-314-wasm32-wasi.so").write_bytes(extension)
try:
    componentize_py.script()
except AssertionError as error:
    sys.exit(str(error))
"""


class Failure(TypedDict):
    """The error of a package's import at build time."""

    error: str
    missing: str | None
    # The chain of top-level modules, from the package to the one that failed.
    importers: list[str]


@dataclass(frozen=True)
class Engine:
    component: Path
    available: frozenset[str]
    failures: dict[str, Failure]


def build(installed: Installed, cache: Cache, tools: Tools) -> Engine:
    sources = sorted([*_GUEST.rglob("*.py"), *_GUEST.rglob("*.wat"), *_WIT.rglob("*.wit")])
    contents = [path.read_bytes() for path in sources if not path.name.startswith("test_")]
    key = digest([*COMPILER, builder_digest("engine"), installed.digest, *contents])
    directory = cache.entry("engines", key, lambda directory: _componentize(installed, directory, tools))

    report = read_json(directory / "report.json")
    return Engine(directory / "engine.wasm", frozenset(report["available"]), report["failures"])


def _componentize(installed: Installed, directory: Path, tools: Tools) -> None:
    compiler = tools.install(*COMPILER)
    progress("Building the Python engine, which is reused until the dependencies change")

    work = directory / "work"
    # The guest's interpreter writes bytecode beside its first modules.
    shutil.copytree(_GUEST, work / "guest", ignore=shutil.ignore_patterns("__pycache__"), copy_function=shutil.copyfile)
    # componentize-py would otherwise add the host's packages.
    (work / "venv/lib/site-packages").mkdir(parents=True)
    names = [name for name in installed.owners if not name.startswith("_") and name not in _NOT_PRELOADED]
    plan = [name for name in _FRAMEWORKS if name in names] + sorted(set(names) - set(_FRAMEWORKS))

    while True:
        (work / "plan.json").write_text(json.dumps(plan))
        result = run(
            *(sys.executable, "-I", "-c", _COMPONENTIZE, compiler, _GUEST / "coracle_adapter/stdlib/kdf.wat"),
            *("--wit-path", _WIT, "--world", "app", "componentize", "coracle_engine", "--output", "engine.wasm"),
            *("-p", work / "guest", "-p", installed.directory, "-p", work),
            cwd=directory,
            env={"VIRTUAL_ENV": str(work / "venv"), "RUST_BACKTRACE": "0"},
        )
        if result.returncode == 0:
            break
        if not (work / "importing").exists():
            raise BuildError(f"componentize-py failed:\n{result.stderr.strip()}")

        # The package has trapped, for example in a call to the host. It may work in a real instance.
        name = (work / "importing").read_text("utf-8")
        (work / "importing").unlink()
        plan.remove(name)
        progress(f"Building the engine again, without importing {name} in advance")

    (work / "report.json").rename(directory / "report.json")
    shutil.rmtree(work)
