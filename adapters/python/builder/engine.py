"""Builds the engine: the interpreter, the adapter and the dependencies, pre-initialised."""

import json
import shutil
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypedDict

from .cache import Cache, builder_digest, digest
from .errors import BuildError
from .packages import Installed
from .tools import COMPILER, Tools, progress, read_json, run

_GUEST = Path(__file__).resolve().parent.parent / "guest"
_DJANGO_SUPPORT = Path(__file__).with_name("coracle_django.py")
_WIT = _GUEST.parent.parent / "wit"

# The first packages are the least likely to be imported again (see `snapshot.resume`).
_FRAMEWORKS = ("flask", "starlette", "django", "sqlalchemy")
# Importing these changes the import system, or has no use.
_NOT_PRELOADED = ("pip", "pkg_resources", "setuptools", "test", "tests", "docs", "examples")

_COMPONENTIZE = """
import sys
sys.path.insert(0, sys.argv.pop(1))
import componentize_py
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
    # The extensions that were left out, because the engine failed to build with them.
    unlinked: list[str] = field(default_factory=list)


def build(installed: Installed, libraries: dict[str, Path], cache: Cache, tools: Tools) -> Engine:
    """`libraries` has the file of each extension module, in a cache entry that is named after its inputs."""
    sources = sorted([*_GUEST.rglob("*.py"), _DJANGO_SUPPORT, *_WIT.rglob("*.wit")])
    contents = [path.read_bytes() for path in sources if not path.name.startswith("test_")]
    extensions = [library.parent.name for library in libraries.values()]
    key = digest([COMPILER, builder_digest("engine"), installed.digest, *extensions, *contents])
    directory = cache.entry("engines", key, lambda directory: _componentize(installed, libraries, directory, tools))

    report = read_json(directory / "report.json")
    return Engine(directory / "engine.wasm", frozenset(report["available"]), report["failures"], report["unlinked"])


def _componentize(installed: Installed, libraries: dict[str, Path], directory: Path, tools: Tools) -> None:
    compiler = tools.install(COMPILER)
    progress("Building the Python engine, which is reused until the dependencies change")

    work = directory / "work"
    # The guest's interpreter writes bytecode beside its first modules.
    shutil.copytree(_GUEST, work / "guest", ignore=shutil.ignore_patterns("__pycache__"), copy_function=shutil.copyfile)
    shutil.copyfile(_DJANGO_SUPPORT, work / "guest" / _DJANGO_SUPPORT.name)
    (work / "extensions").mkdir()
    linked = {module: work / "extensions" / f"{module}.abi3.so" for module in libraries}
    for module, path in linked.items():
        shutil.copyfile(libraries[module], path)

    # componentize-py would otherwise add the host's packages.
    (work / "venv/lib/site-packages").mkdir(parents=True)
    names = [name for name in installed.owners if not name.startswith("_") and name not in _NOT_PRELOADED]
    plan = [name for name in _FRAMEWORKS if name in names] + sorted(set(names) - set(_FRAMEWORKS))

    while True:
        (work / "plan.json").write_text(json.dumps(plan))
        result = run(
            *(sys.executable, "-I", "-c", _COMPONENTIZE, compiler),
            *("--wit-path", _WIT, "--world", "interpreter"),
            *("componentize", "coracle_engine", "--output", "engine.wasm"),
            *("-p", work / "guest", "-p", installed.directory, "-p", work),
            cwd=directory,
            env={"VIRTUAL_ENV": str(work / "venv"), "RUST_BACKTRACE": "0"},
        )
        if result.returncode == 0:
            break

        if (work / "importing").exists():
            # The package has trapped, for example in a call to the host. It may work in a real instance.
            name = (work / "importing").read_text("utf-8")
            (work / "importing").unlink()
            plan.remove(name)
            progress(f"Building the engine again, without importing {name} in advance")
        elif culprits := [module for module, path in linked.items() if path.name in result.stderr]:
            # The extension needs a symbol or an interface that the engine lacks. The app may work without it.
            progress(f"Building the engine again, without {', '.join(culprits)}:\n{result.stderr.strip()}")
            for module in culprits:
                linked.pop(module).unlink()
        else:
            raise BuildError(f"componentize-py failed:\n{result.stderr.strip()}", is_unsupported=bool(linked))

    report = {**read_json(work / "report.json"), "unlinked": sorted(libraries.keys() - linked.keys())}
    (directory / "report.json").write_text(json.dumps(report))
    shutil.rmtree(work)
