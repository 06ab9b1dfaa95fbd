"""The steps of a build."""

import json
from pathlib import Path, PurePosixPath

from . import checks, django_settings, engine, entry, extensions, packages, state
from .cache import Cache, write_atomically
from .project import Project
from .request import Request, trigger_handlers
from .tools import Tools

_CONFIG_NAME = "coracle-app.json"


def build(request: Request) -> dict[str, object]:
    output = Path(request["output"])
    output.mkdir(parents=True, exist_ok=True)
    cache = Cache(Path(request["cache"]))
    tools = Tools(cache)
    project = Project(Path(request["project"]), request["files"], tools.confirm_syntax_error)
    project.load_summaries(output)

    handlers = trigger_handlers(request)
    app = entry.find(project, request["entry"], handlers)
    reachable = project.reachable(app.file, app.search_path())
    project.save_summaries(output)

    # Extensions and engines are slow to build, so each step is preceded by the checks that can do without it.
    state.check(project, app, reachable, request["cache_only"])
    warnings = checks.check_source(reachable)
    django_settings.check_database(project, reachable)
    installed = packages.install(project.root, cache, tools)
    checks.check_imports(project, reachable, installed, None)
    libraries = extensions.build(project, installed, cache, tools)
    checks.check_imports(project, reachable, installed, None)
    built = engine.build(installed, libraries, cache, tools)
    installed.unavailable |= dict.fromkeys(built.unlinked, "has native code that fails to link for WebAssembly")
    warnings += checks.check_imports(project, reachable, installed, built)
    if "django" in installed.owners:
        warnings += checks.check_django_version(installed)

    config = {
        "file": _in_guest(app.file),
        "module": app.module,
        "expression": app.expression,
        "path": [_in_guest(directory) for directory in app.roots],
        "top_level": project.top_level_modules(app.roots),
        "handlers": handlers,
    }
    write_atomically(output / _CONFIG_NAME, json.dumps(config).encode())
    return {
        "component": str(built.component),
        "layers": [{_CONFIG_NAME: str(output / _CONFIG_NAME)}],
        "warnings": installed.warnings + warnings,
        "skipped": checks.skipped_main(project, app),
    }


def _in_guest(path: str) -> str:
    return str(PurePosixPath("/app", path))
