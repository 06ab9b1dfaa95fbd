"""Summarises one source file: what it imports, defines and calls."""

import ast
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from . import mutations

DROP_TABLE = re.compile(r"\bdrop\s+table\b", re.IGNORECASE)

# Calls and statements that lose or repeat rows if each instance runs them.
_ROW_CHANGES = {
    "deletes": re.compile(r"(?i)(^|;)\s*delete\s+from\s+\S+\s*(;|$)"),
    "inserts": re.compile(
        r"(?i)(^|;)\s*insert\s+into\b(?![^;]*\b(on\s+conflict|where)\b)|session\.add(_all)?$|\.objects\.create$"
    ),
}
_UNSUPPORTED_CALLS = {
    "threads": r"threading\.(Thread|Timer)|_thread\.start_new_thread|apscheduler\..*BackgroundScheduler",
    "subprocesses": r"subprocess\.(run|call|check_call|check_output|getoutput|Popen)|os\.(system|popen|fork)"
    r"|multiprocessing\.(Process|Pool|Manager)|.*\.ProcessPoolExecutor|asyncio\.create_subprocess_\w+",
    "WebSockets": r".*\.(websocket|websocket_route|add_websocket_route|WebSocketRoute)|flask_socketio\.SocketIO"
    r"|flask_sock\.Sock|websockets\.(serve|connect)",
}
_UNSUPPORTED_CALL = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in _UNSUPPORTED_CALLS.items()))
# Calls in a `__main__` block that only serve to start a server.
_STARTUP_CALL = re.compile(
    r"run|serve|run_simple|serve_forever|make_server|print|int|str|bool|get|getenv|lower|format|info|basicConfig"
    r"|app_context|(create|make)_app|ArgumentParser|add_argument|parse_args"
)
_APP_CLASS = re.compile(r"(.*\.)?(Flask|APIFlask|Starlette|FastAPI|Quart|Bottle|Litestar)|falcon\.(asgi\.)?(App|API)")
_STARTUP_HOOK = re.compile(r"\.(before_(app_)?first_request|before_serving|on_event\('startup'\))$")
_SECRET_NAME = re.compile(r"secret(_?key)?\W*$", re.IGNORECASE)
_RANDOM_CALL = re.compile(r"os\.urandom|(secrets|random)\.\w+|uuid\.uuid4|.*\.get_random_(secret_key|string)")
_DOTTED_NAME = re.compile(r"[A-Za-z_]\w*(\.\w+)+")


class Certainty(IntEnum):
    """How surely a statement runs, and fails the app if it fails, once its module is imported."""

    # In a `try` block with a handler, or a module's name in a string.
    OPTIONAL = 0
    # In a function or a branch.
    POSSIBLE = 1
    CERTAIN = 2


@dataclass(frozen=True)
class Import:
    # Relative imports start with dots.
    module: str
    names: tuple[str, ...]
    line: int
    certainty: Certainty


@dataclass(frozen=True)
class UnsupportedCall:
    name: str
    feature: str
    line: int
    certainty: Certainty


@dataclass
class Summary:
    imports: list[Import] = field(default_factory=list)
    unsupported: list[UnsupportedCall] = field(default_factory=list)
    # The module's global names, with "*" for a star import.
    names: set[str] = field(default_factory=set)
    # Those that are assigned an instance of a well-known framework.
    apps: list[str] = field(default_factory=list)
    # Those of functions that have required parameters.
    parameterized: set[str] = field(default_factory=set)
    # The calls and settings of a `__main__` block that do more than start a server, and their lines.
    main_setup: dict[str, int] = field(default_factory=dict)
    # The names that each function calls. Here and below, "" stands for the module's top level.
    calls: dict[str, set[str]] = field(default_factory=dict)
    # The function, line and text of each `drop_all`, DROP TABLE statement and name of an SQL file.
    drops: list[tuple[str, int, str]] = field(default_factory=list)
    # The function, line and key in `_ROW_CHANGES` of each match.
    row_changes: list[tuple[str, int, str]] = field(default_factory=list)
    # The function, line and generator of each secret key that gets a random value.
    random_secrets: list[tuple[str, int, str]] = field(default_factory=list)
    state: mutations.Summary = field(default_factory=mutations.Summary)


def summarize(tree: ast.Module) -> Summary:
    visitor = _Visitor()
    visitor.visit(tree)
    visitor.summary.state = mutations.summarize(tree)
    return visitor.summary


def parse_leniently(source: str) -> ast.Module:
    """Keeps the top-level statements whose syntax the host's Python knows, and the names of other functions."""
    tree = ast.Module([], [])
    line = 0
    for statement in re.split(r"(?m)^(?=[\w@])(?!(?:else|elif|except|finally)\b)", source):
        function = re.match(r"(async )?def \w+", statement)
        for text in (statement, f"{function[0]}(): pass" if function else ""):
            try:
                tree.body += ast.increment_lineno(ast.parse(text), line).body
                break
            except SyntaxError:
                continue
        line += statement.count("\n")
    return tree


class _Visitor(ast.NodeVisitor):
    def __init__(self) -> None:
        self.summary = Summary()
        self._aliases: dict[str, str] = {}
        # The variables that have been assigned a string literal.
        self._strings: dict[str, str] = {}
        self._certainty = Certainty.CERTAIN
        self._is_global = True
        self._function = ""

    def visit_Import(self, node: ast.Import) -> None:
        for alias in node.names:
            self.summary.imports.append(Import(alias.name, (), node.lineno, self._certainty))
            if alias.asname:
                self._aliases[alias.asname] = alias.name

    def visit_ImportFrom(self, node: ast.ImportFrom) -> None:
        module = "." * node.level + (node.module or "")
        names = tuple(alias.name for alias in node.names)
        self.summary.imports.append(Import(module, names, node.lineno, self._certainty))
        for alias in node.names:
            self._aliases[alias.asname or alias.name] = f"{module}.{alias.name}"
            self._define(alias.asname or alias.name)

    def visit_Constant(self, node: ast.Constant) -> None:
        # Django's settings and URLs name modules in strings.
        if isinstance(node.value, str) and _DOTTED_NAME.fullmatch(node.value):
            self.summary.imports.append(Import(node.value, (), node.lineno, Certainty.OPTIONAL))

    def visit_Name(self, node: ast.Name) -> None:
        if isinstance(node.ctx, ast.Store):
            self._define(node.id)

    def visit_Assign(self, node: ast.Assign) -> None:
        if self._is_global and isinstance(node.value, ast.Call) and _APP_CLASS.fullmatch(self._name(node.value.func)):
            self.summary.apps += [target.id for target in node.targets if isinstance(target, ast.Name)]
        self._strings[ast.unparse(node.targets[0])] = self._string(node.value)
        self._check_secret(ast.unparse(node.targets[0]), node.value)
        self.generic_visit(node)

    def visit_keyword(self, node: ast.keyword) -> None:
        self._check_secret(node.arg or "", node.value)
        if node.arg in ("lifespan", "on_startup"):
            self._record_calls(*(self._name(hook) for hook in getattr(node.value, "elts", [node.value])))
        self.generic_visit(node)

    def visit_Dict(self, node: ast.Dict) -> None:
        for key, value in zip(node.keys, node.values, strict=True):
            if isinstance(key, ast.Constant):
                self._check_secret(str(key.value), value)
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        name = self._name(node.func)
        self._record_calls(name)
        for text in (name, *map(self._string, node.args)):
            if DROP_TABLE.search(text) or text.endswith((".drop_all", ".sql")):
                self.summary.drops.append((self._function, node.lineno, text))
            for verb, pattern in _ROW_CHANGES.items():
                if pattern.search(text):
                    self.summary.row_changes.append((self._function, node.lineno, verb))

        if (match := _UNSUPPORTED_CALL.fullmatch(name)) and match.lastgroup:
            self.summary.unsupported.append(UnsupportedCall(name, match.lastgroup, node.lineno, self._certainty))
        self.generic_visit(node)

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        self._define(node.name)
        if self._is_global and len(node.args.args) > len(node.args.defaults):
            self.summary.parameterized.add(node.name)
        self._visit_block(node.decorator_list, Certainty.CERTAIN)
        if any(_STARTUP_HOOK.search(ast.unparse(decorator)) for decorator in node.decorator_list):
            self._record_calls(node.name)

        outer = self._function
        self._function = node.name
        self._visit_block(node.body, Certainty.POSSIBLE, is_scope=True)
        self._function = outer

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> None:
        self.visit_FunctionDef(node)

    def visit_Lambda(self, node: ast.Lambda) -> None:
        self._visit_block([node.body], Certainty.POSSIBLE, is_scope=True)

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        self._define(node.name)
        if "threading.Thread" in map(self._name, node.bases):
            self.summary.unsupported.append(UnsupportedCall(node.name, "threads", node.lineno, Certainty.POSSIBLE))
        self._visit_block(node.body, Certainty.CERTAIN, is_scope=True)

    def visit_If(self, node: ast.If) -> None:
        test = ast.unparse(node.test)
        if test in ("__name__ == '__main__'", "'__main__' == __name__"):
            for child in ast.walk(ast.Module(node.body, [])):
                self._record_main_setup(child)
        elif not test.endswith("TYPE_CHECKING"):
            self._visit_block([node.test], Certainty.CERTAIN)
            self._visit_block(node.body, Certainty.POSSIBLE)
        self._visit_block(node.orelse, Certainty.POSSIBLE)

    def visit_Try(self, node: ast.Try) -> None:
        caught = " ".join(ast.unparse(handler.type) if handler.type else "Exception" for handler in node.handlers)
        self._record_calls(*re.findall("IntegrityError", caught))
        is_guarded = re.search(r"\b(ImportError|ModuleNotFoundError|(Base)?Exception)\b", caught)
        self._visit_block(node.body, Certainty.OPTIONAL if is_guarded else Certainty.CERTAIN)
        self._visit_block(node.handlers, Certainty.OPTIONAL)
        self._visit_block([*node.orelse, *node.finalbody], Certainty.POSSIBLE)

    def _visit_block(self, nodes: Sequence[ast.AST], certainty: Certainty, *, is_scope: bool = False) -> None:
        outer = (self._certainty, self._is_global)
        self._certainty = min(self._certainty, certainty)
        self._is_global = self._is_global and not is_scope
        for node in nodes:
            self.visit(node)
        self._certainty, self._is_global = outer

    def _record_calls(self, *names: str) -> None:
        self.summary.calls.setdefault(self._function, set()).update(name.rpartition(".")[2] for name in names)

    def _record_main_setup(self, node: ast.AST) -> None:
        if isinstance(node, ast.Call) and not _STARTUP_CALL.fullmatch(ast.unparse(node.func).rpartition(".")[2]):
            self.summary.main_setup.setdefault(f"{ast.unparse(node.func)}()", node.lineno)
        elif isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store):
            target = ast.unparse(node)
            if "debug" not in target.lower():
                self.summary.main_setup.setdefault(target, node.lineno)

    def _check_secret(self, name: str, value: ast.expr) -> None:
        nodes = list(ast.walk(value)) if _SECRET_NAME.search(name) else []
        calls = (self._name(node.func) for node in nodes if isinstance(node, ast.Call))
        generator = next(filter(_RANDOM_CALL.fullmatch, calls), None)
        # A lambda is the default of a model's column.
        if generator and not any(isinstance(node, ast.Lambda) for node in nodes):
            self.summary.random_secrets.append((self._function, value.lineno, generator))

    def _string(self, node: ast.expr) -> str:
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            return node.value
        return self._strings.get(node.id, "") if isinstance(node, ast.Name) else ""

    def _define(self, name: str) -> None:
        if self._is_global:
            self.summary.names.add(name)

    def _name(self, node: ast.expr) -> str:
        """Returns the dotted name of an expression, with imported names expanded."""
        if isinstance(node, ast.Attribute):
            return f"{self._name(node.value)}.{node.attr}"
        return self._aliases.get(node.id, node.id) if isinstance(node, ast.Name) else ""
