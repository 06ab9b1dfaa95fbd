"""Finds the module that defines the app."""

import ast
import itertools
import posixpath
import re
from collections.abc import Iterator
from dataclasses import dataclass

from .errors import BuildError
from .project import Project
from .requirements import read_text
from .source import Summary

_FILE_NAMES = ("app", "main", "wsgi", "asgi", "run", "application", "server", "index", "api", "__init__")
_APP_NAMES = ("app", "application")
_FACTORY_NAMES = ("create_app", "make_app", "create_application", "get_application")
_IGNORED_DIRECTORIES = {"test", "tests", "docs", "migrations"}

_SCRIPT_NAME = re.compile(r"(^|_)(tests?|conftest|db|seed|init|create|setup|populate|reset|drop|migrate)($|_)")
_CONSTRUCTS_APP = r"^\w+\s*=\s*(\w+\.)?(Flask|Starlette|FastAPI|Quart|Bottle)\("

_SERVER_COMMAND = re.compile(r"\b(?:gunicorn|uvicorn|hypercorn|daphne|granian|waitress-serve)\s(.*)")
_SERVER_TARGET = re.compile(r"""(?<!\S)["']?([A-Za-z_][\w.-]*(?::[A-Za-z_][\w.]*(?:\(.*\))?)?)["']?(?!\S)""")
_HINT = 'set build.entry in coracle.toml, for example to "app:app" or "app:create_app()"'


@dataclass(frozen=True)
class Entry:
    file: str
    # `None` for a script that a package of the same name hides.
    module: str | None
    # Evaluates to the app in the module. `None` if there are only message and cron handlers.
    expression: str | None
    # The directories at the start of `sys.path`.
    roots: list[str]

    def search_path(self) -> list[str]:
        """The guest also searches the file's directory, for a script that is inside a package."""
        return [*self.roots, posixpath.dirname(self.file)]


def find(project: Project, configured: str | None, handlers: list[str]) -> Entry:
    entry = _find(project, configured, handlers)
    names = project.summary(entry.file).names
    for handler in handlers:
        if not names & {handler, "*"}:
            raise BuildError(f"coracle.toml has a trigger, but {entry.file} does not define its handler {handler}")
    return entry


def from_module(project: Project, target: str, entry: Entry) -> Entry | None:
    """Returns another module of the same app, given as `MODULE:EXPRESSION`."""
    return _from_target(project, target, entry.roots[0])


def source_roots(project: Project) -> list[str]:
    has_src = any(source.startswith("src/") for source in project.sources) and "src/__init__.py" not in project.files
    return ["src"] if has_src else []


def _find(project: Project, configured: str | None, handlers: list[str]) -> Entry:
    if configured is not None:
        entry = _from_target(project, configured, "")
        if entry is None:
            raise BuildError(f"build.entry is {configured!r}, but the project has no such module")
        if entry.expression is None and not handlers:
            raise BuildError(f"{entry.file} defines no app or create_app(); {_HINT}")
        return entry

    without_app = []
    for entry in _candidates(project):
        if entry is not None and entry.expression is not None:
            return entry
        if entry is not None and project.summary(entry.file).names & {"on_message", "on_cron"}:
            without_app.append(entry)

    if without_app:
        return without_app[0]
    raise BuildError(f"found no WSGI or ASGI app; {_HINT}")


def _candidates(project: Project) -> Iterator[Entry | None]:
    for target, directory in _declared_targets(project):
        yield _from_target(project, target, directory)

    files = [file for file in project.sources if _IGNORED_DIRECTORIES.isdisjoint(file.split("/"))]
    stems = {file: posixpath.basename(file).removesuffix(".py") for file in files}
    conventional = [file for file in files if stems[file] in _FILE_NAMES]
    conventional.sort(key=lambda file: (file.removeprefix("src/").count("/"), _FILE_NAMES.index(stems[file])))
    # A script that fills or resets the database often creates the app too, and must not run in every instance.
    others = [file for file in files if stems[file] not in _FILE_NAMES and not _SCRIPT_NAME.search(stems[file])]

    def containing(pattern: str, files: list[str]) -> Iterator[str]:
        """Avoids parsing unrelated scripts, whose errors must not fail the build."""
        return (file for file in files if re.search(pattern, read_text(project.root / file), re.MULTILINE))

    for file in itertools.chain(
        (file for file in conventional if "/" not in file.removeprefix("src/")),
        containing(_CONSTRUCTS_APP, [file for file in others if "/" not in file]),
        conventional,
        containing(rf"{_CONSTRUCTS_APP}|^(app|application)\s*[:=]|^(async )?def on_(message|cron)\(", others),
    ):
        yield _from_file(project, file, None, None)


def _declared_targets(project: Project) -> Iterator[tuple[str, str]]:
    """Yields the targets that other tools' files name, each with its working directory."""

    def search(file: str, pattern: str) -> str:
        match = re.search(pattern, read_text(project.root / file)) if (project.root / file).is_file() else None
        return match[1].strip() if match else ""

    command = search("Procfile", r"(?m)^web\s*:(.*)")
    option = re.search(r"""(?:--chdir|--app-dir|--pythonpath|\bcd)[= ]["']?([^\s"';]+)""", command)
    directory = posixpath.normpath(option[1]).removeprefix(".") if option else ""
    if server := _SERVER_COMMAND.search(command):
        targets = _SERVER_TARGET.findall(server[1])
        yield from ((target, directory) for target in sorted(targets, key=lambda target: ":" not in target))
    elif script := re.search(r"(?:--app[= ]|FLASK_APP=|python[\d.]* (?:-m )?)(\S+)", command):
        yield script[1], directory

    if target := search(".flaskenv", r"(?m)^(?:export )?FLASK_APP\s*=(.*)"):
        yield target[1:-1] if target[0] in "\"'" else target, ""

    for file in project.sources:
        if posixpath.basename(file) == "manage.py":
            package = search(file, r"""DJANGO_SETTINGS_MODULE["'],\s*["'](\w+)""")
            yield from ((f"{package}.{name}", posixpath.dirname(file)) for name in ("wsgi", "asgi") if package)


def _from_target(project: Project, target: str, directory: str) -> Entry | None:
    """Accepts a module or a path, and optionally a colon and an expression."""
    location, _, expression = target.partition(":")
    path = posixpath.normpath(posixpath.join(directory, location.replace("\\", "/")))
    if path.endswith(".py") and path in project.files:
        return _from_file(project, path, expression, None)

    for root in (directory, "src"):
        if file := project.module_file(root, posixpath.normpath(location)):
            return _from_file(project, file, expression, None if "/" in location else root)
    return None


def _from_file(project: Project, file: str, expression: str | None, root: str | None) -> Entry:
    summary = project.summary(file)
    if root is None:
        root = _import_root(project, file, summary)

    name = file.removeprefix(f"{root}/" if root else "").removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    module = name if project.module_file(root, name) == file and name not in ("__init__", "__main__") else None
    roots = list(dict.fromkeys([root, "", *source_roots(project)]))

    if expression:
        _check_expression(file, summary, expression)
    return Entry(file, module, expression or _default_expression(summary), roots)


def _import_root(project: Project, file: str, summary: Summary) -> str:
    """Returns the directory above the file's outermost package. A relative import implies a package."""
    root = posixpath.dirname(file)
    if any(statement.module.startswith((".", f"{posixpath.basename(root)}.")) for statement in summary.imports):
        root = posixpath.dirname(root)
    while root and f"{root}/__init__.py" in project.files:
        root = posixpath.dirname(root)
    return root


def _default_expression(summary: Summary) -> str | None:
    names = [name for name in _APP_NAMES if name in summary.names] + summary.apps
    names += [f"{name}()" for name in _FACTORY_NAMES if name in summary.names - summary.parameterized]
    return names[0] if names else None


def _check_expression(file: str, summary: Summary, expression: str) -> None:
    try:
        ast.parse(expression, mode="eval")
    except SyntaxError:
        raise BuildError(f"the entry's app {expression!r} is not a Python expression; {_HINT}") from None

    name = re.split(r"\W", expression)[0]
    if not summary.names & {name, "*"}:
        raise BuildError(f"{file} does not define {name} when it is imported; {_HINT}")
