"""A session on a database of the host."""

import _sqlite3
import sys
import weakref
from collections.abc import Sequence

from componentize_py_types import Err
from wit_world.imports import sqlite as host

from .. import loop
from .session import Result, Session
from .statement import Statement, Value

# These belong to a connection and affect results, so a new host connection gets them again.
_SETTINGS = frozenset(
    {
        "CASE_SENSITIVE_LIKE",
        "FOREIGN_KEYS",
        "IGNORE_CHECK_CONSTRAINTS",
        "LEGACY_ALTER_TABLE",
        "QUERY_ONLY",
        "RECURSIVE_TRIGGERS",
    }
)
# The host rejects these. They tune a process's memory, threads and shared cache, and change no result.
_TUNING = frozenset({"MMAP_SIZE", "READ_UNCOMMITTED", "SOFT_HEAP_LIMIT", "TEMP_STORE", "THREADS"})
_TRANSACTION_CONTROL = frozenset({"BEGIN", "COMMIT", "END", "RELEASE", "ROLLBACK", "SAVEPOINT"})

# The host reports only messages.
_ERRORS = {
    "UNIQUE constraint failed": (_sqlite3.IntegrityError, "SQLITE_CONSTRAINT_UNIQUE"),
    "NOT NULL constraint failed": (_sqlite3.IntegrityError, "SQLITE_CONSTRAINT_NOTNULL"),
    "CHECK constraint failed": (_sqlite3.IntegrityError, "SQLITE_CONSTRAINT_CHECK"),
    "FOREIGN KEY constraint failed": (_sqlite3.IntegrityError, "SQLITE_CONSTRAINT_FOREIGNKEY"),
    "constraint failed": (_sqlite3.IntegrityError, "SQLITE_CONSTRAINT"),
    "cannot store ": (_sqlite3.IntegrityError, "SQLITE_CONSTRAINT"),
    "datatype mismatch": (_sqlite3.IntegrityError, "SQLITE_MISMATCH"),
    "string or blob too big": (_sqlite3.DataError, "SQLITE_TOOBIG"),
    "not authorized": (_sqlite3.DatabaseError, "SQLITE_AUTH"),
    "database is locked": (_sqlite3.OperationalError, "SQLITE_BUSY"),
    "database or disk is full": (_sqlite3.OperationalError, "SQLITE_FULL"),
    "": (_sqlite3.OperationalError, "SQLITE_ERROR"),
}

# The sessions that have a host connection.
_active: "weakref.WeakSet[ReplicatedSession]" = weakref.WeakSet()


def end_call() -> None:
    """Releases the write lock and the host's connections, of which all instances of a container share 64."""
    for session in list(_active) if _active else ():
        session.release()


def release_idle() -> None:
    """Releases the host connections that have no transaction. An event stream can wait for hours."""
    for session in list(_active) if _active else ():
        if not session.in_transaction:
            session.release()


class ReplicatedSession(Session):
    """Opens a host connection at the first statement of each call."""

    def __init__(self, name: str, timeout: float = 0) -> None:
        self._name = name
        self._timeout = timeout
        self._connection: host.Connection | None = None
        # The host enforces foreign keys by default. With CPython's default, no DELETE or DROP cascades unexpectedly.
        self._settings = {"FOREIGN_KEYS": "PRAGMA foreign_keys = OFF"}
        self._has_temporary_objects = False
        self._in_transaction = False
        self._first_write: str | None = None
        self._schema: tuple[tuple[str, str], ...] | None = None

    @property
    def in_transaction(self) -> bool:
        return self._in_transaction

    def execute(self, statement: Statement, values: Sequence[Value] = ()) -> Result:
        if statement.verb == "PRAGMA" and (tuning := _TUNING.intersection(statement.words[1:2])):
            return Result([], []) if "=" in statement.sql else Result([name.lower() for name in tuning], [(0,)])
        if not statement.is_read and not self._in_transaction:
            self._wait_for_other_sessions()

        try:
            result = self.query(statement.sql, values)
        except _sqlite3.Error as error:
            # Some errors end the transaction.
            if self._in_transaction:
                self._set_in_transaction(self._probe_transaction())
            if statement.changes_rows and self._is_raised_by_trigger(error):
                raise _exception(str(error), _sqlite3.IntegrityError, "SQLITE_CONSTRAINT_TRIGGER") from None
            raise
        self._record(statement)
        return result

    def query(self, sql: str, values: Sequence[Value] = ()) -> Result:
        try:
            result = (self._connection or self._open()).execute(sql, [_to_host(value) for value in values])
        except Err as error:
            message = _describe(error.value, self._name)
            kind = next(kind for prefix, kind in _ERRORS.items() if message.startswith(prefix))
            raise _exception(message, *kind) from None
        rows = [tuple([getattr(value, "value", None) for value in row.values]) for row in result.rows]
        return Result(result.columns, rows)

    def schema(self) -> tuple[tuple[str, str], ...]:
        if self._schema is None:
            self._schema = super().schema()
        return self._schema

    def release(self) -> None:
        if self._first_write is not None:
            self.has_lost_writes = True
            print(
                f"sqlite3: rolled back a transaction that was not committed when the request ended; call commit() "
                f"after: {self._first_write[:200]}",
                file=sys.stderr,
            )

        self._schema = None
        self._roll_back()
        if not self._has_temporary_objects:
            self.close()

    def close(self) -> None:
        """The host rolls back the transaction of a connection that is dropped."""
        if self._connection is not None:
            self._connection.__exit__(None, None, None)
        self._connection = None
        self._set_in_transaction(False)
        _active.discard(self)

    def _open(self) -> host.Connection:
        connection = host.Connection.open(self._name)
        for pragma in self._settings.values():
            connection.execute(pragma, [])
        self._connection = connection
        _active.add(self)
        return connection

    def _roll_back(self) -> None:
        try:
            if self._in_transaction:
                self.query("ROLLBACK")
        except _sqlite3.Error:
            self.close()
        self._set_in_transaction(False)

    def _wait_for_other_sessions(self) -> None:
        """The host would block the instance, and with it the task that has to commit first."""

        def is_unlocked() -> bool:
            return not any(other._in_transaction and other._name == self._name for other in _active)

        if not is_unlocked() and not loop.block_until(is_unlocked, self._timeout):
            message = "database is locked: another connection of this request has not committed its transaction"
            raise _exception(message, *_ERRORS["database is locked"])

    def _record(self, statement: Statement) -> None:
        """Tracks the connection's state after a statement has succeeded."""
        verb = statement.verb
        if statement.changes_rows:
            self._count_changes(statement)
        elif verb == "PRAGMA":
            names = _SETTINGS.intersection(statement.words[1:3])
            # In a transaction, SQLite ignores a change of foreign_keys.
            if statement.words[-1] not in names and not (self._in_transaction and "FOREIGN_KEYS" in names):
                self._settings.update(dict.fromkeys(names, statement.sql))
        elif verb in ("BEGIN", "SAVEPOINT"):
            self._set_in_transaction(True)
        elif verb == "RELEASE":
            self._set_in_transaction(self._probe_transaction())
        elif verb in _TRANSACTION_CONTROL:
            self._set_in_transaction("TO" in statement.words)

        if statement.is_read:
            return
        if not statement.changes_rows and verb not in ("BEGIN", "COMMIT", "END"):
            self._schema = None
        if verb == "ATTACH" or (verb == "CREATE" and not {"TEMP", "TEMPORARY"}.isdisjoint(statement.words[:6])):
            self._has_temporary_objects = True
        has_written = self.changes > 0 if statement.changes_rows else verb not in _TRANSACTION_CONTROL
        if has_written and self._in_transaction and self._first_write is None:
            self._first_write = statement.sql

    def _set_in_transaction(self, in_transaction: bool) -> None:
        self._in_transaction = in_transaction
        if in_transaction:
            self.has_lost_writes = False
        else:
            self._first_write = None

    def _probe_transaction(self) -> bool:
        try:
            self.query("BEGIN")
            self.query("ROLLBACK")
        except _sqlite3.Error as error:
            if "within a transaction" in str(error):
                return True
            self.close()
        return False

    def _is_raised_by_trigger(self, error: _sqlite3.Error) -> bool:
        if error.sqlite_errorname != "SQLITE_ERROR":
            return False
        select = "SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND instr(sql, quote(?))"
        try:
            return bool(self.query(select, [str(error)]).rows)
        except _sqlite3.Error:
            return False


def _to_host(value: Value) -> host.Value:
    match value:
        case str():
            return host.Value_Text(value)
        case int():
            return host.Value_Integer(value)
        case float():
            return host.Value_Real(value)
        case bytes():
            return host.Value_Blob(value)
        case None:
            return host.Value_Null()


def _describe(error: host.Error, name: str) -> str:
    match error:
        case host.Error_Io(message):
            return message
        case host.Error_DatabaseFull():
            return "database or disk is full"
        case host.Error_InvalidConnection():
            return f"failed to use database {name!r}: the connection is closed"
        case _:
            return f"failed to open database {name!r}: the name is invalid or not allowed"


def _exception(message: str, kind: type[_sqlite3.Error], name: str) -> _sqlite3.Error:
    error = kind(message)
    error.sqlite_errorname = name
    error.sqlite_errorcode = getattr(_sqlite3, name)
    if message.startswith("no such table"):
        error.add_note(
            "Commands on your host change only your local file. To create the app's tables, set `release_command` in "
            'coracle.toml, for example to "flask db upgrade", or run the command once with `coracle task`.'
        )
    return error
