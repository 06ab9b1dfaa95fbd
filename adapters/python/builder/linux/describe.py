"""The action `describe`: the Python version, the start command and the environment of the image."""

import posixpath
import re
from pathlib import Path

from .. import entry, requirements
from ..cache import Cache
from ..entry import Entry
from ..errors import BuildError
from ..project import Module, Project
from ..request import DescribeRequest
from ..requirements import read_text
from ..tools import Tools
from . import version
from .server import Server

_DEFAULT_ENV = {"PYTHONUNBUFFERED": "1"}
_SETTINGS_MODULE = re.compile(r"""(?m)^os\.environ\.setdefault\(\s*["']DJANGO_SETTINGS_MODULE["'],\s*["']([\w.]+)""")


def describe(request: DescribeRequest) -> dict[str, object]:
    output = Path(request["output"])
    output.mkdir(parents=True, exist_ok=True)
    tools = Tools(Cache(Path(request["cache"])))
    project = Project(Path(request["project"]), request["files"], tools.confirm_syntax_error)
    python = version.select(project.root)
    command = request.get("command")

    project.load_summaries(output)
    try:
        app = entry.find(project, request["entry"], [])
        modules = project.reachable(app.file, app.search_path())
    except BuildError:
        if not command:
            raise
        env = {**_DEFAULT_ENV, "PYTHONPATH": _python_path(["", *entry.source_roots(project)])}
        return {"version": python, "command": command, "env": env}

    skipped = []
    if not command:
        server = Server(project, app, modules, lambda: requirements.read(project.root, tools.parse_toml).lines)
        command = server.command(is_entry_fixed=request["entry"] is not None)
        skipped = server.skipped
    project.save_summaries(output)
    return {"version": python, "command": command, "env": _environment(project, app, modules), "skipped": skipped}


def _environment(project: Project, app: Entry, modules: list[Module]) -> dict[str, str]:
    """Lets release commands and tasks find the same app and settings as the server."""
    # A script inside a package can import its siblings by their own names. Otherwise they must not hide packages.
    directory = posixpath.dirname(app.file)
    imported = {statement.module.partition(".")[0] for statement in project.summary(app.file).imports}
    imports_sibling = imported & set(project.top_level_modules([directory])) - set(project.top_level_modules(app.roots))
    env = {**_DEFAULT_ENV, "PYTHONPATH": _python_path(app.search_path() if imports_sibling else app.roots)}

    uses_flask = any(statement.module == "flask" for module in modules for statement in module.external)
    if uses_flask and app.module and app.expression:
        env["FLASK_APP"] = f"{app.module}:{app.expression}"
    if settings := _SETTINGS_MODULE.search(read_text(project.root / app.file)):
        env["DJANGO_SETTINGS_MODULE"] = settings[1]
    return env


def _python_path(roots: list[str]) -> str:
    return ":".join(dict.fromkeys(posixpath.join("/app", root).rstrip("/") for root in roots))
