"""Reads the settings of a Django project without running them."""

import ast
import re
from dataclasses import dataclass

from .errors import BuildError
from .project import Module, Project
from .requirements import read_text

_SERVER_BACKENDS = {"postgresql": "PostgreSQL", "postgresql_psycopg2": "PostgreSQL", "mysql": "MySQL"}
# These change the database or its driver without an assignment to DATABASES.
_DATABASE_OVERRIDES = {"django_heroku", "django_on_heroku", "dynaconf", "pymysql"}


@dataclass(frozen=True)
class Setting:
    location: str
    value: ast.expr

    def literal(self) -> object:
        """Returns `None` for a computed value."""
        try:
            return ast.literal_eval(self.value)
        except (TypeError, ValueError):
            return None


def find(project: Project, modules: list[Module], name: str) -> Setting | None:
    """Returns the last top-level assignment in the first module that has the name, which overrides those it imports."""
    file = next((module.file for module in modules if name in module.summary.names), None)
    try:
        statements = ast.parse(read_text(project.root / file)).body if file else []
    except SyntaxError:
        return None

    for node in reversed(statements):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            return Setting(f"{file}:{node.lineno}", node.value)
    return None


def database_server(project: Project, modules: list[Module]) -> str | None:
    """Describes the database server that the settings select by default."""
    setting = find(project, modules, "DATABASES")
    engine = _member(_member(setting.value, "default"), "ENGINE") if setting else None
    backend = str(engine.value).removeprefix("django.db.backends.") if isinstance(engine, ast.Constant) else ""
    if setting is None or backend not in _SERVER_BACKENDS:
        return None
    return f"{setting.location}: Django's driver for {_SERVER_BACKENDS[backend]} has native code"


def check_database(project: Project, modules: list[Module]) -> None:
    """Rejects a project that loads the driver of a database server at start-up, whatever its environment."""
    problem = database_server(project, modules)
    imported = {statement.module for module in modules for statement in module.summary.imports}
    # Django loads the driver with the first model.
    if not problem or "django.contrib.auth" not in imported or imported & _DATABASE_OVERRIDES:
        return

    # DJANGO_SETTINGS_MODULE can select a file that the entry does not import.
    code = "\n".join(read_text(project.root / file) for file in project.sources)
    if len(re.findall(r"(?m)^[^#\n]*(?:\bDATABASES\b|install_as_MySQLdb)", code)) == 1:
        raise BuildError(f"{problem}, which cannot run in WebAssembly", is_unsupported=True)


def _member(node: ast.expr | None, name: str) -> ast.expr | None:
    items = zip(node.keys, node.values, strict=True) if isinstance(node, ast.Dict) else ()
    return next((value for key, value in items if isinstance(key, ast.Constant) and key.value == name), None)
