"""The place where a connection's statements run."""

import _sqlite3
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

from .statement import Statement, Value


class Result(NamedTuple):
    columns: list[str]
    rows: list[tuple[Any, ...]]


class Session(ABC):
    """A connection that never begins a transaction by itself."""

    # As the functions of SQLite's C API report them.
    changes = 0
    total_changes = 0
    last_insert_rowid = 0
    # The host has rolled back writes, and no transaction has begun since.
    has_lost_writes = False

    @property
    @abstractmethod
    def in_transaction(self) -> bool: ...

    @abstractmethod
    def execute(self, statement: Statement, values: Sequence[Value] = ()) -> Result: ...

    @abstractmethod
    def query(self, sql: str, values: Sequence[Value] = ()) -> Result:
        """Runs a statement of the adapter's own."""

    @abstractmethod
    def close(self) -> None: ...

    def schema(self) -> tuple[tuple[str, str], ...]:
        """Returns the name and SQL of each table and view."""
        select = "SELECT name, sql FROM {} WHERE type IN ('table', 'view') AND substr(name, 1, 7) != 'sqlite_'"
        return tuple(self.query(" UNION ALL ".join(map(select.format, ("sqlite_master", "sqlite_temp_master")))).rows)

    def _count_changes(self, statement: Statement) -> None:
        [(self.changes, rowid)] = self.query("SELECT changes(), last_insert_rowid()").rows
        # A new host connection reports 0 until its first insert.
        if rowid or statement.verb in ("INSERT", "REPLACE"):
            self.last_insert_rowid = rowid
        self.total_changes += self.changes


class LocalSession(Session):
    """A database of this instance, in the interpreter's own SQLite."""

    def __init__(self) -> None:
        self.native = _sqlite3.connect(":memory:", isolation_level=None)

    @property
    def in_transaction(self) -> bool:
        return self.native.in_transaction

    def execute(self, statement: Statement, values: Sequence[Value] = ()) -> Result:
        result = self.query(statement.sql, values, statement.parameters)
        if statement.changes_rows:
            self._count_changes(statement)
        return result

    def query(self, sql: str, values: Sequence[Value] = (), names: Sequence[str | None] = ()) -> Result:
        # CPython does not bind named parameters by position.
        named = {name[1:]: value for name, value in zip(names, values, strict=False) if name}
        cursor = self.native.execute(sql, named if len(named) == len(values) else values)
        return Result([column[0] for column in cursor.description or ()], cursor.fetchall())

    def close(self) -> None:
        self.native.close()
