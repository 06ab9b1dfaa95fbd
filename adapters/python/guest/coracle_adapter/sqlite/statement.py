"""The facts about a statement that CPython gets from SQLite's C API, and that the host does not report."""

import _sqlite3
import functools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

Value = int | float | str | bytes | None

_TOKEN = re.compile(
    r"""(?P<space> \s+ | --[^\n]* | /\*.*?(?:\*/|\Z) | \ufeff )
      | '[^']*(?:''[^']*)*' | "[^"]*(?:""[^"]*)*" | `[^`]*(?:``[^`]*)*` | \[[^\]]*\]
      | (?P<parameter> \?\d* | [:@$][\w$]+ )
      | (?P<word> [\w$]+ )
      | .""",
    re.VERBOSE | re.DOTALL,
)
_DML = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE"})
_READS = frozenset({"SELECT", "VALUES", "EXPLAIN", "PRAGMA", ""})
_INTEGERS = range(-(2**63), 2**63)


@dataclass(frozen=True)
class Statement:
    sql: str
    # In upper case, without strings and quoted names.
    words: tuple[str, ...]
    # By position. A question mark has no name.
    parameters: tuple[str | None, ...]
    # The first keyword, or the one that follows the common table expressions.
    verb: str

    @property
    def is_dml(self) -> bool:
        """Whether CPython opens a transaction and sets `rowcount`. It does neither after `WITH`."""
        return self.changes_rows and self.words[0] != "WITH"

    @property
    def changes_rows(self) -> bool:
        return self.verb in _DML

    @property
    def is_read(self) -> bool:
        return self.verb in _READS

    def bind(self, parameters: Any) -> list[Value]:
        if isinstance(parameters, dict):
            values = [_named(parameters, index, name) for index, name in enumerate(self.parameters, 1)]
        elif not hasattr(parameters, "__getitem__"):
            raise _sqlite3.ProgrammingError("parameters are of unsupported type")
        elif len(parameters) != len(self.parameters):
            raise _sqlite3.ProgrammingError(
                "Incorrect number of bindings supplied. "
                f"The current statement uses {len(self.parameters)}, and there are {len(parameters)} supplied."
            )
        else:
            values = [parameters[index] for index in range(len(parameters))]
        return [_adapt(index, value) for index, value in enumerate(values, 1)]


@functools.lru_cache(maxsize=256)
def parse(sql: str) -> Statement:
    if not isinstance(sql, str):
        raise TypeError(f"execute() argument 1 must be str, not {type(sql).__name__}")
    statements = list(split(sql))
    if len(statements) > 1:
        raise _sqlite3.ProgrammingError("You can only execute one statement at a time.")
    return statements[0] if statements else Statement("", (), (), "")


def split(script: str) -> Iterator[Statement]:
    """Yields the statements that are not empty."""
    if b"\0" in script.encode():
        raise _sqlite3.ProgrammingError("the query contains a null character")

    pending: list[re.Match[str]] = []
    for token in tokenize(script):
        # A trigger's body has semicolons too.
        if token[0] != ";" or (pending and not _sqlite3.complete_statement(script[pending[0].start() : token.end()])):
            pending.append(token)
        elif pending:
            yield _analyze(script, pending)
            pending = []
    if pending:
        yield _analyze(script, pending)


def tokenize(sql: str) -> Iterator[re.Match[str]]:
    return (token for token in _TOKEN.finditer(sql) if token.lastgroup != "space")


def outside_parentheses(tokens: Sequence[re.Match[str]]) -> Iterator[re.Match[str]]:
    depth = 0
    for token in tokens:
        depth += (token[0] == "(") - (token[0] == ")")
        if depth == 0:
            yield token


def quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _analyze(script: str, tokens: list[re.Match[str]]) -> Statement:
    parameters: list[str | None] = []
    for name in (token[0] for token in tokens if token.lastgroup == "parameter"):
        if name == "?":
            parameters.append(None)
        elif name[0] == "?":
            parameters += [None] * (int(name[1:]) - len(parameters))
            if int(name[1:]):
                parameters[int(name[1:]) - 1] = parameters[int(name[1:]) - 1] or name
        elif name not in parameters:
            parameters.append(name)

    verb = tokens[0][0].upper()
    if verb == "WITH":
        keywords = (token[0].upper() for token in outside_parentheses(tokens))
        verb = next((keyword for keyword in keywords if keyword in _DML | _READS), verb)
    words = tuple(token[0].upper() for token in tokens if token.lastgroup == "word")
    return Statement(script[tokens[0].start() : tokens[-1].end()], words, tuple(parameters), verb)


def _named(parameters: dict[str, object], index: int, name: str | None) -> object:
    if name is None:
        raise _sqlite3.ProgrammingError(
            f"Binding {index} has no name, but you supplied a dictionary (which has only names)."
        )
    try:
        return parameters[name[1:]]
    except LookupError:
        raise _sqlite3.ProgrammingError(f"You did not supply a value for binding parameter {name}.") from None


def _adapt(index: int, value: Any) -> Value:
    """Checks the value too, because the bindings trap on one that does not fit its WIT type."""
    value = _sqlite3.adapt(value, _sqlite3.PrepareProtocol, value)
    if value is None:
        return None
    if isinstance(value, float):
        return float(value)
    if isinstance(value, str):
        return str.encode(value).decode()
    if isinstance(value, int):
        if int(value) not in _INTEGERS:
            raise OverflowError("Python int too large to convert to SQLite INTEGER")
        return int(value)

    try:
        return bytes(memoryview(value))
    except TypeError:
        kind = type(value).__name__
        raise _sqlite3.ProgrammingError(f"Error binding parameter {index}: type '{kind}' is not supported") from None
