"""Finds the handlers of one source file, and the changes to objects that may outlive a call."""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass, field

_Function = ast.FunctionDef | ast.AsyncFunctionDef

_VERBS = "get|post|put|patch|delete"
_HANDLER_NAME = re.compile(rf"(on_)?({_VERBS})(_request)?|on_message|on_cron")
_HANDLER_DECORATOR = re.compile(rf"(.*\.)?({_VERBS}|(api_)?route|(before|after)_(app_)?request|middleware|receiver)")
_REQUEST_PARAMETERS = {"request", "req", "environ", "scope"}
# These calls take a function that runs during requests.
_REGISTRATION = re.compile(r"(.*\.)?(add_url_rule|add_api_route|add_task|Depends)")
_CONTAINER_CLASS = re.compile(r"(.*\.)?(list|dict|set|defaultdict|deque|OrderedDict|Counter|\w*Queue|\w+Cache|count)")
_CONTAINER_LITERAL = ast.List | ast.Dict | ast.Set | ast.ListComp | ast.DictComp | ast.SetComp
_MUTATING_METHOD = re.compile(
    r"(append|extend|pop)(left)?|add|clear|discard|insert|put(_nowait)?|remove|setdefault|update"
)


@dataclass(frozen=True)
class Variable:
    # The function or class whose call creates the variable, or "" for the module.
    owner: str
    # Such as `notes` or `self.notes`.
    path: str

    @property
    def name(self) -> str:
        return self.path.rpartition(".")[2]


@dataclass(frozen=True)
class Mutation:
    function: str
    line: int
    variable: Variable
    # Whether the variable itself is assigned. Otherwise the object may be a proxy, such as Flask's `session`.
    is_assignment: bool


@dataclass
class Summary:
    handlers: set[str] = field(default_factory=set)
    # The function and the name of each assignment of a collection or a number. A class stands for its `__init__`.
    containers: set[tuple[str, str]] = field(default_factory=set)
    mutations: list[Mutation] = field(default_factory=list)


def summarize(tree: ast.Module) -> Summary:
    summary = Summary()
    _scan(summary, tree, "", {})
    return summary


def _scan(summary: Summary, scope: ast.Module | ast.ClassDef | _Function, name: str, owners: dict[str, str]) -> None:
    """`owners` has the owner of each name that an enclosing scope defines, apart from the module's names."""
    nodes = list(_own_nodes(scope))
    shared = {shared for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for shared in node.names}
    if isinstance(scope, _Function):
        assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        parameters = {node.arg for node in nodes if isinstance(node, ast.arg)}
        owners = owners | dict.fromkeys((assigned | parameters) - shared - {"self", "cls"}, name)
        if _is_handler(scope, parameters):
            summary.handlers.add(name)

    # A variable that is tested first is initialised lazily, which each instance can repeat.
    tests = (ast.unparse(node.test) for node in nodes if isinstance(node, ast.If))
    lazy = {re.sub(r"^not | (is|is not|==) None$", "", test) for test in tests} if shared else set()

    for node in nodes:
        if isinstance(node, _Function):
            _scan(summary, node, node.name, owners)
        elif isinstance(node, ast.ClassDef):
            _scan(summary, node, name, owners | {"self": node.name})
        elif isinstance(node, ast.Call) and _REGISTRATION.fullmatch(_path(node.func)):
            arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
            summary.handlers.update(filter(None, map(_last_name, arguments)))

        if isinstance(node, ast.Assign | ast.AnnAssign) and _is_container(node.value):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            creator = owners.get("self", name) if name == "__init__" else name
            summary.containers.update((creator, _last_name(it)) for it in targets if not isinstance(it, ast.Subscript))
        if isinstance(node, ast.expr | ast.AugAssign) and (path := _mutated_path(node, shared - lazy)):
            variable = _variable(path, owners)
            if variable.owner != name:
                summary.mutations.append(Mutation(name, node.lineno, variable, path in shared))


def _own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    """Yields nested functions and classes, but not their contents."""
    pending = list(ast.iter_child_nodes(scope))
    for node in pending:
        yield node
        if not isinstance(node, _Function | ast.ClassDef):
            pending.extend(ast.iter_child_nodes(node))


def _is_handler(function: _Function, parameters: set[str]) -> bool:
    decorators = (_path(node.func if isinstance(node, ast.Call) else node) for node in function.decorator_list)
    is_route = any(_HANDLER_DECORATOR.fullmatch(decorator) for decorator in decorators)
    return is_route or bool(parameters & _REQUEST_PARAMETERS or _HANDLER_NAME.fullmatch(function.name))


def _is_container(value: ast.expr | None) -> bool:
    if isinstance(value, ast.Call):
        return bool(_CONTAINER_CLASS.fullmatch(_path(value.func)))
    return isinstance(value, _CONTAINER_LITERAL) or (isinstance(value, ast.Constant) and type(value.value) is int)


def _mutated_path(node: ast.expr | ast.AugAssign, shared: set[str]) -> str:
    if isinstance(node, ast.AugAssign):
        return _path(node.target)
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and node.id in shared:
        return node.id
    if isinstance(node, ast.Subscript | ast.Attribute) and not isinstance(node.ctx, ast.Load):
        return _path(node)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        return _path(node.func.value) if _MUTATING_METHOD.fullmatch(node.func.attr) else ""
    if isinstance(node, ast.Call) and _path(node.func) == "next" and node.args:
        return _path(node.args[0])
    return ""


def _variable(path: str, owners: dict[str, str]) -> Variable:
    # Starlette's requests refer to the app.
    path = path.removeprefix("request.") if path.startswith("request.app.") else path
    return Variable(owners.get(path.partition(".")[0], ""), path)


def _last_name(node: ast.expr) -> str:
    return _path(node).rpartition(".")[2]


def _path(node: ast.expr) -> str:
    """Returns `a.b` for both `a.b` and `a.b[c].d`, and "" if the root is not a name."""
    if isinstance(node, ast.Attribute):
        parent = _path(node.value)
        return f"{parent}.{node.attr}" if parent and not isinstance(node.value, ast.Subscript) else parent
    if isinstance(node, ast.Subscript):
        return _path(node.value)
    return node.id if isinstance(node, ast.Name) else ""
