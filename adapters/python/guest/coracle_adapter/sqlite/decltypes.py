"""Finds the declared types of a query's columns, which `PARSE_DECLTYPES` needs and the host does not report.

The interpreter's own SQLite gets an empty copy of the schema, and describes the query as a view.
"""

import _sqlite3
import contextlib
import functools
import itertools
import re
import warnings

from .session import Session
from .statement import Statement, outside_parentheses, quote, tokenize

_MAX_MISSING_FUNCTIONS = 32


def declared_types(session: Session, statement: Statement) -> list[str]:
    """Returns no types for a statement other than a query."""
    if statement.verb != "SELECT" and not statement.changes_rows:
        return []

    schema = session.schema()
    mirror = _mirror(schema)
    if statement.sql not in mirror.types:
        mirror.create_tables(session)
        if len(mirror.types) >= 512:
            mirror.types.clear()
        mirror.types[statement.sql] = mirror.describe(_as_select(statement))
    return mirror.types[statement.sql]


class _Mirror:
    def __init__(self, schema: tuple[tuple[str, str], ...]) -> None:
        self.types: dict[str, list[str]] = {}
        self._pending = list(schema)
        self._native = _sqlite3.connect(":memory:", isolation_level=None)

    def create_tables(self, session: Session) -> None:
        while self._pending:
            name, sql = self._pending[0]
            # The interpreter lacks the modules of virtual tables, and some functions that constraints may call.
            if sql.startswith("CREATE VIRTUAL") or not self._try(sql):
                columns = session.query("SELECT name, type, hidden FROM pragma_table_xinfo(?)", [name]).rows
                visible = ", ".join(f"{quote(column)} {kind}" for column, kind, hidden in columns if hidden != 1)
                self._try(f"CREATE TABLE {quote(name)} ({visible})")
            del self._pending[0]

    def describe(self, select: str) -> list[str]:
        for _ in range(_MAX_MISSING_FUNCTIONS):
            try:
                self._native.execute("DROP VIEW IF EXISTS temp.coracle_query")
                self._native.execute(f"CREATE TEMP VIEW coracle_query AS {select}")
                return [column[2] for column in self._native.execute("PRAGMA temp.table_info(coracle_query)")]
            except _sqlite3.Error as error:
                if missing := re.fullmatch(r"no such function: (\w+)", str(error)):
                    self._native.create_function(missing[1], -1, repr)
                # A hidden column of a virtual table, such as `rank`, is not in the copy.
                elif (missing := re.fullmatch(r"no such column: (?:\w+\.)?(\w+)", str(error))) and (
                    replaced := _without_column(select, missing[1])
                ) != select:
                    select = replaced
                else:
                    break
        warnings.warn(f"sqlite3: failed to find the declared types, so no converter runs: {select}", stacklevel=1)
        return []

    def _try(self, sql: str) -> bool:
        with contextlib.suppress(_sqlite3.Error):
            self._native.execute(sql)
            return True
        return False


_mirror = functools.lru_cache(maxsize=4)(_Mirror)


def _without_column(select: str, name: str) -> str:
    """A table can have the name of its hidden column, and keeps it after `FROM` or `JOIN` and before a dot."""
    pattern = rf"(\b(?:FROM|JOIN)\s+{name}\b)|\b(?:\w+\.)?{name}\b(?!\.)"
    return re.sub(pattern, lambda match: match[1] or "NULL", select, flags=re.IGNORECASE)


def _as_select(statement: Statement) -> str:
    """A view has no parameters, and takes a `RETURNING` clause as its list of columns."""
    sql = statement.sql
    for token in reversed(list(tokenize(sql))):
        if token.lastgroup == "parameter":
            sql = f"{sql[: token.start()]} NULL {sql[token.end() :]}"
    if not statement.changes_rows:
        return sql

    tokens = list(outside_parentheses(list(tokenize(sql))))
    keywords = [token[0].upper() for token in tokens]
    prefixes = {statement.verb, "OR", "ABORT", "FAIL", "IGNORE", "REPLACE", "ROLLBACK", "INTO", "FROM", "MAIN", "."}
    after_verb = tokens[keywords.index(statement.verb) :]
    table = next(itertools.dropwhile(lambda token: token[0].upper() in prefixes, after_verb))
    return f"SELECT {sql[tokens[keywords.index('RETURNING')].end() :]} FROM {table[0]}"
