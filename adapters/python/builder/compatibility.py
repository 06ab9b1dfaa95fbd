"""The action `check`: decides whether a project can run as Wasm. Unlike a build, it assumes that all code runs."""

import re
from collections.abc import Iterator
from pathlib import Path

from . import catalog, checks, django_settings, entry, extensions, packages, requirements, state
from .cache import Cache
from .errors import BuildError, ResolutionError
from .packages import Installed
from .project import Module, Project
from .request import Request, trigger_handlers
from .requirements import name_of, read_text
from .source import Certainty
from .tools import GUEST_PYTHON, Tools

# Before 0.119, FastAPI does not support a pydantic 2 that runs on the guest's Python.
_OLD_FASTAPI = re.compile(r"fastapi 0\.(10\d|11[0-8])\b.*")
_NEEDS_GREENLET = ("sqlalchemy.ext.asyncio", "sqlmodel.ext.asyncio")


def check(request: Request) -> dict[str, object]:
    if problem := next(_problems(request), None):
        raise BuildError(problem, is_unsupported=True)
    return {}


def _problems(request: Request) -> Iterator[str]:
    """Yields the cheapest findings first."""
    root = Path(request["project"])
    cache = Cache(Path(request["cache"]))
    tools = Tools(cache)
    # The client builds such a project with its own componentize-py.
    if (root / "pyproject.toml").is_file() and "[tool.coracle]" in read_text(root / "pyproject.toml"):
        return
    yield from declared_problems(requirements.read(root, tools.parse_toml))

    project = Project(root, request["files"], tools.confirm_syntax_error)
    app = entry.find(project, request["entry"], trigger_handlers(request))
    modules = project.reachable(app.file, app.search_path())
    yield from source_problems(project, app, modules)

    try:
        installed = packages.install(root, cache, tools)
    except ResolutionError:
        yield f"the dependencies cannot be resolved for Python {GUEST_PYTHON}"
        return
    yield from installed_problems(installed)
    yield from extension_problems(project, installed, cache)
    yield from _import_problems(project, modules, installed)


def declared_problems(declared: requirements.Requirements) -> Iterator[str]:
    for line in declared.lines:
        # An extra is often named after its package, as in passlib[bcrypt].
        extras = re.match(r"[\w.-]+\s*\[(.*?)\]", line)
        for name in [line, *(extras[1].split(",") if extras else [])]:
            yield from _package_problems(name_of(name.strip()))


def source_problems(project: Project, app: entry.Entry, modules: list[Module]) -> Iterator[str]:
    if server := django_settings.database_server(project, modules):
        yield server

    yield from (finding.problem for finding in state.find(project, app, modules))
    for module in modules:
        for call in module.summary.unsupported:
            yield f"{module.file}:{call.line} needs {call.feature}"
        for statement in module.external:
            if statement.module == "smtplib":
                yield f"{module.file}:{statement.line} needs TLS sockets for smtplib"
            if statement.module.startswith(_NEEDS_GREENLET):
                yield f"{module.file}:{statement.line} needs greenlet, which has native code"

    for name, line in project.summary(app.file).main_setup.items():
        yield f'{app.file}:{line} has {name} under `if __name__ == "__main__"`, which would not run'


def installed_problems(installed: Installed) -> Iterator[str]:
    for metadata in sorted(installed.directory.glob("*.dist-info/METADATA")):
        package = name_of(metadata.parent.name.partition("-")[0])
        yield from _package_problems(package)
        # The installer excludes native dependencies. Those with a marker are for an extra or another platform.
        for line in re.findall(r"(?m)^Requires-Dist: ([^;\n]+)$", read_text(metadata)):
            if name_of(line) in catalog.C_PACKAGES:
                yield f"{package} needs {name_of(line)}, which has native code"

    for module in installed.unavailable:
        package = name_of(installed.owners.get(module.partition(".")[0], ""))
        # mypyc's shared library has a generated name.
        if package and package not in catalog.PURE_FALLBACKS and not module.endswith("__mypyc"):
            yield f"{package} has native code"

    for name in installed.omitted:
        if name not in catalog.SERVERS and not catalog.is_development_tool(name):
            yield f"{name} cannot be installed for Python {GUEST_PYTHON}"
    if django := checks.old_django(installed):
        yield f"{django} is too old for Python {GUEST_PYTHON}"
    if "pydantic_core" in installed.owners and _OLD_FASTAPI.fullmatch(installed.owners.get("fastapi", "")):
        yield f"{installed.owners['fastapi']} is too old for Python {GUEST_PYTHON}"


def extension_problems(project: Project, installed: Installed, cache: Cache) -> Iterator[str]:
    for extension in extensions.used_by(project, installed).values():
        if name_of(extension["package"]) not in catalog.RUST_PACKAGES:
            yield f"{extension['package']} has Rust code that is not known to compile for WebAssembly"
        elif obstacle := extensions.obstacle(extension, cache):
            yield f"{extension['package']} {obstacle}"


def _import_problems(project: Project, modules: list[Module], installed: Installed) -> Iterator[str]:
    for module in modules:
        for statement in module.external:
            problem = checks.diagnose(project, statement, installed, None)
            if problem and statement.certainty is not Certainty.OPTIONAL:
                yield f"{module.file}:{statement.line}: {problem}"


def _package_problems(name: str) -> Iterator[str]:
    if name in catalog.C_PACKAGES:
        yield f"{name} has native code"
    elif name in catalog.NEEDS:
        yield f"{name} needs {catalog.NEEDS[name]}"
