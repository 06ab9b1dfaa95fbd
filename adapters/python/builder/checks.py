"""Reports what cannot work in the guest: as an error if the app surely runs it, and otherwise as a warning."""

import re

from . import catalog
from .engine import Engine, Failure
from .entry import Entry
from .errors import BuildError
from .packages import NATIVE_CODE, Installed
from .project import Module, Project
from .requirements import name_of
from .source import Certainty, Import
from .tools import GUEST_PYTHON

_OR_LINUX = '; if the app uses this, set `target = "linux"` in coracle.toml'
_PYDANTIC_USERS = ("fastapi", "ninja", "pydantic_settings", "sqlmodel")
# Before 5.2, Django fails to copy a template's context on the guest's Python.
_OLD_DJANGO = re.compile(r"(?i)django ([1-4]\.|5\.[01]\b).*")


def check_source(modules: list[Module]) -> list[str]:
    warnings = []
    for module in modules:
        for call in module.summary.unsupported:
            # `state` reports a Timer, which needs no thread here.
            if call.name == "threading.Timer":
                continue

            message = f"{module.file}:{call.line}: {call.name} needs {call.feature}, which components do not have"
            if min(module.certainty, call.certainty) is Certainty.CERTAIN:
                raise BuildError(message, is_unsupported=True)
            warnings.append(message + _OR_LINUX)
    return warnings


def skipped_main(project: Project, entry: Entry) -> list[dict[str, str]]:
    """Describes the setup in a `__main__` block that does not run. It may restrict access, or select the app's data."""
    setup = project.summary(entry.file).main_setup
    if not setup:
        return []

    problem = (
        f'{entry.file}:{min(setup.values())}: the block under `if __name__ == "__main__"` does not run; '
        f"move {', '.join(setup)} out of it if the app needs that at every start"
    )
    return [{"name": "__main__", "problem": problem}]


def check_imports(project: Project, modules: list[Module], installed: Installed, engine: Engine | None) -> list[str]:
    """Without an engine, finds only some of the problems."""
    warnings = []
    for module in modules:
        for statement in module.external:
            problem = diagnose(project, statement, installed, engine)
            if statement.certainty is Certainty.OPTIONAL or not problem:
                continue

            message = f"{module.file}:{statement.line}: {problem}"
            if min(module.certainty, statement.certainty) is Certainty.CERTAIN:
                raise BuildError(message, is_unsupported=problem.is_unsupported)
            warnings.append(message + _OR_LINUX if problem.is_unsupported else message)
    return warnings


def old_django(installed: Installed) -> str | None:
    return next(filter(_OLD_DJANGO.fullmatch, installed.owners.values()), None)


def check_django_version(installed: Installed) -> list[str]:
    """An app without the admin may work."""
    if package := old_django(installed):
        return [
            f"{package} does not support Python {GUEST_PYTHON}, so its admin and inclusion tags fail; upgrade to "
            'Django 5.2 or later, or set `target = "linux"` in coracle.toml'
        ]
    return []


def diagnose(project: Project, statement: Import, installed: Installed, engine: Engine | None) -> BuildError | None:
    top_level = statement.module.partition(".")[0]
    for name in (statement.module, *(f"{statement.module}.{name}" for name in statement.names)):
        if native := _native_package(name, installed):
            return BuildError(" ".join(native), is_unsupported=True)

    # Without its binaries, psycopg 3 loads libpq with ctypes.
    if top_level == "psycopg":
        return BuildError(f"psycopg {NATIVE_CODE}{catalog.alternative(top_level)}", is_unsupported=True)
    if top_level in catalog.MISSING_STDLIB:
        return BuildError(f"Python has no module {top_level} in WebAssembly", is_unsupported=True)
    if engine is None:
        return _check_pydantic(statement, installed)
    if top_level not in engine.available:
        if top_level == project.root.name and "__init__.py" in project.files:
            remedy = "deploy its parent directory, and move the list of dependencies there"
            return BuildError(f"the package {top_level} is the project's directory itself; {remedy}")
        return BuildError(_not_installed(top_level, installed))
    if top_level in engine.failures:
        return _explain(top_level, engine.failures[top_level], installed)
    return None


def _check_pydantic(statement: Import, installed: Installed) -> BuildError | None:
    """Predicts the most common failure of an import. Parts of pydantic itself load without its core."""
    top_level = statement.module.partition(".")[0]
    defines_models = statement.module == "pydantic" and "BaseModel" in statement.names
    is_installed = top_level in installed.owners and installed.owners.get("pydantic", "").startswith("pydantic 2.")
    needs_core = is_installed and (defines_models or top_level in _PYDANTIC_USERS)
    if not needs_core or not _native_package("pydantic_core", installed):
        return None
    return _explain(top_level, Failure(error="", missing="pydantic_core", importers=["pydantic"]), installed)


def _explain(top_level: str, failure: Failure, installed: Installed) -> BuildError:
    chain = list(dict.fromkeys(installed.owners.get(name, name) for name in [top_level, *failure["importers"]]))
    needs = f"{chain[0]} needs " + "".join(f"{package}, which needs " for package in chain[1:])
    missing = failure["missing"] or ""
    missing_top_level = missing.partition(".")[0]

    if native := _native_package(missing, installed):
        package, problem = native
        subject = f"{needs}the module {missing}, which" if package in chain else f"{needs}{package}, which"
        return BuildError(f"{subject} {problem}", is_unsupported=True)
    if missing_top_level in catalog.MISSING_STDLIB | catalog.SERVERS:
        return BuildError(f"{needs}the module {missing}, which does not exist in WebAssembly", is_unsupported=True)
    if missing and missing_top_level not in installed.owners:
        return BuildError(f"{needs}{missing}, but {_not_installed(missing_top_level, installed)}")
    return BuildError(
        f"importing {chain[0]} on Python {GUEST_PYTHON} fails in {chain[-1]} with {failure['error']}; upgrade "
        f"{chain[-1].split()[0]}, or pin its dependencies to the versions that it was written for",
        is_unsupported=any(extension["package"] == chain[-1] for extension in installed.extensions.values()),
    )


def _native_package(module: str, installed: Installed) -> tuple[str, str] | None:
    """Returns the package whose native code a module lacks, and a predicate that says why."""
    top_level = module.partition(".")[0]
    owner = installed.owners.get(top_level, top_level)
    for binary, problem in installed.unavailable.items():
        if binary == module or (name_of(owner) in catalog.RUST_PACKAGES and binary.startswith(f"{top_level}.")):
            return owner, problem

    if top_level in catalog.NATIVE and top_level not in installed.owners:
        packages = catalog.NATIVE[top_level].split()
        package = next((name for name in packages if name in installed.omitted), packages[0])
        return package, NATIVE_CODE + catalog.alternative(package)
    if name_of(top_level) in catalog.RUST_PACKAGES & installed.omitted.keys():
        return name_of(top_level), NATIVE_CODE
    return None


def _not_installed(module: str, installed: Installed) -> str:
    name = name_of(module)
    for package in (name, f"python-{name}", f"py{name}"):
        if package in installed.omitted:
            return f"{package} is not installed, because {installed.omitted[package]}"
    if module in catalog.BACKPORTS:
        return f"Python {GUEST_PYTHON} has no module {module}; add {catalog.BACKPORTS[module]} to the dependencies"
    return f"no dependency provides the module {module}; add its package to requirements.txt or pyproject.toml"
