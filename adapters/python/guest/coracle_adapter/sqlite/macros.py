"""Replaces calls of SQL functions with expressions that SQLite can evaluate by itself."""

import dataclasses
import inspect
import re
from collections.abc import Callable, Iterator, Mapping

from .statement import Statement, Value, tokenize

# SQL has no null characters. They enclose a parameter's index, so that a macro can repeat or drop its arguments.
_PARAMETER = re.compile("\0(\\d+)\0")


@dataclasses.dataclass(frozen=True)
class Argument:
    """Formats as its SQL, in parentheses."""

    sql: str
    values: list[Value]

    def __str__(self) -> str:
        return f"({self.sql})"

    def constant(self) -> Value:
        """Returns the value of a parameter or a literal. Raises `LookupError` for other expressions."""
        if parameter := _PARAMETER.fullmatch(self.sql):
            return self.values[int(parameter[1])]
        if self.sql.upper() == "NULL":
            return None
        if re.fullmatch(r"-?\d+", self.sql):
            return int(self.sql)
        if re.fullmatch("'[^']*'", self.sql):
            return self.sql[1:-1]
        raise LookupError(self.sql)

    def is_integer(self) -> bool:
        """Returns whether it is an integer constant."""
        try:
            return isinstance(self.constant(), int)
        except LookupError:
            return False


# A macro raises `LookupError` if it has no translation for its arguments, which leaves the call as it is.
Macro = Callable[..., str]


def expand(statement: Statement, values: list[Value], macros: Mapping[str, Macro]) -> tuple[Statement, list[Value]]:
    """`macros` has names in upper case."""
    sql = ",".join(_expand_list(_tokens(statement), values, macros))
    # The other facts about the statement do not change.
    expanded = dataclasses.replace(statement, sql=_PARAMETER.sub("?", sql))
    return expanded, [values[int(index)] for index in _PARAMETER.findall(sql)]


def _expand_list(tokens: Iterator[str], values: list[Value], macros: Mapping[str, Macro]) -> list[str]:
    """Consumes the tokens up to the closing parenthesis, and returns the items between the commas."""
    items: list[list[str]] = [[]]
    for token in tokens:
        item = items[-1]
        if token.lstrip() == ")":
            break
        if token.lstrip() == ",":
            items.append([])
        elif token.lstrip() == "(":
            arguments = _expand_list(tokens, values, macros)
            macro = macros.get(item[-1].lstrip().upper()) if item else None
            if macro and (expansion := _apply(macro, [Argument(sql.strip(), values) for sql in arguments if sql])):
                item[-1] = f" ({expansion})"
            else:
                item.append(f"{token}{','.join(arguments)})")
        else:
            item.append(token)
    return ["".join(item) for item in items]


def _apply(macro: Macro, arguments: list[Argument]) -> str | None:
    try:
        inspect.signature(macro).bind(*arguments)
    except TypeError:
        return None
    try:
        return macro(*arguments)
    except LookupError:
        return None


def _tokens(statement: Statement) -> Iterator[str]:
    """Yields each token with the space before it, which keeps operators and numbers in one piece."""
    position = 0
    count = 0
    for token in tokenize(statement.sql):
        text = token[0]
        if token.lastgroup == "parameter":
            number = count + 1 if text == "?" else _number(statement, text)
            count = max(count, number)
            text = f"\0{number - 1}\0"
        yield (" " if token.start() > position else "") + text
        position = token.end()


def _number(statement: Statement, name: str) -> int:
    return int(name[1:]) if name[0] == "?" else statement.parameters.index(name) + 1
