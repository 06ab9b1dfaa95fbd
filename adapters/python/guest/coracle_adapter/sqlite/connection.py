"""`sqlite3.connect` and `sqlite3.Connection`."""

import _sqlite3
import os
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Literal, Self

from . import files
from .cursor import Cursor
from .session import LocalSession, Result, Session
from .statement import Statement, Value, parse

_LEGACY_TRANSACTION_CONTROL = -1
_ISOLATION_LEVELS = ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE")
_EXCEPTIONS = {
    name for name, value in vars(_sqlite3).items() if isinstance(value, type) and issubclass(value, Exception)
}
# Apps override these to support Unicode. The host would silently use its own.
_BUILT_IN_FUNCTIONS = frozenset({"GLOB", "LIKE", "LOWER", "NOCASE", "UPPER"})
# A connection with this function is Django's.
_DJANGO_FUNCTION = "DJANGO_DATE_EXTRACT"
_MISSING_FUNCTION = re.compile(r"no such (?:function|collation sequence): (.+)")
_REGISTRATIONS = ("create_aggregate", "create_collation", "create_function", "create_window_function")


def connect(database: Any, *args: Any, **kwargs: Any) -> "Connection":
    factory: Callable[..., Connection] = args[4] if len(args) > 4 else kwargs.get("factory", Connection)
    return factory(database, *args, **kwargs)


class Connection:
    def __init__(
        self,
        database: Any,
        timeout: float = 5.0,
        detect_types: int = 0,
        isolation_level: str | None = "",
        check_same_thread: bool = True,
        factory: object = None,
        cached_statements: int = 128,
        uri: bool = False,
        *,
        autocommit: bool | int = _LEGACY_TRANSACTION_CONTROL,
    ) -> None:
        self.row_factory: Callable[[Cursor, tuple[Any, ...]], Any] | None = None
        self.text_factory: Callable[[bytes], Any] = str
        self._detect_types = detect_types
        self._autocommit = autocommit
        self._isolation_level = _check_isolation_level(isolation_level)
        self._python_functions: set[str] = set()
        self._trace: Callable[[str], object] | None = None
        self._session: Session | None = files.open_session(os.fsdecode(database), uri, timeout)

    @property
    def isolation_level(self) -> str | None:
        return self._isolation_level

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        self._isolation_level = _check_isolation_level(level)
        if level is None and self._is_legacy:
            self.commit()

    @property
    def autocommit(self) -> bool | int:
        return self._autocommit

    @autocommit.setter
    def autocommit(self, mode: bool | int) -> None:
        if mode is True:
            self.commit()
        self._autocommit = mode

    @property
    def in_transaction(self) -> bool:
        return self._open_session().in_transaction or self._autocommit is False

    @property
    def total_changes(self) -> int:
        return self._open_session().total_changes

    def cursor(self, factory: Callable[["Connection"], Cursor] = Cursor) -> Cursor:
        self._open_session()
        cursor = factory(self)
        if self.row_factory is not None:
            cursor.row_factory = self.row_factory
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Cursor:
        return Connection.cursor(self).execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> Cursor:
        return Connection.cursor(self).executemany(sql, parameters)

    def executescript(self, script: str, /) -> Cursor:
        return Connection.cursor(self).executescript(script)

    def commit(self) -> None:
        if self._open_session().has_lost_writes:
            self._open_session().has_lost_writes = False
            raise _sqlite3.OperationalError("failed to commit: the transaction was rolled back when its request ended")
        self._end_transaction("COMMIT")

    def rollback(self) -> None:
        self._open_session().has_lost_writes = False
        self._end_transaction("ROLLBACK")

    def close(self) -> None:
        if self._session is not None:
            self._session.close()
        self._session = None

    def iterdump(self, **options: Any) -> Iterator[str]:
        from sqlite3.dump import _iterdump  # type: ignore[attr-defined]

        lines: Iterator[str] = _iterdump(self, **options)
        return lines

    def backup(self, target: "Connection", **options: Any) -> None:
        self._native("backup").backup(target._native("backup"), **options)

    def getlimit(self, category: int, /) -> int:
        """Libraries size their statements by these. The host has SQLite's defaults for columns and parameters."""
        return _sqlite3.connect(":memory:").getlimit(category)

    def set_trace_callback(self, trace_callback: Callable[[str], object] | None) -> None:
        self._trace = trace_callback

    def __enter__(self) -> Self:
        self._open_session()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> Literal[False]:
        if kind is not None:
            self.rollback()
            return False

        try:
            self._end_transaction("COMMIT")
        except _sqlite3.Error:
            self.rollback()
            raise
        return False

    def __getattr__(self, name: str) -> Any:
        """Provides the exception classes, and the methods that only the interpreter's own SQLite can have."""
        if name in _EXCEPTIONS:
            return getattr(_sqlite3, name)
        if name.startswith("_") or not hasattr(_sqlite3.Connection, name):
            raise AttributeError(f"'sqlite3.Connection' object has no attribute {name!r}")
        if name in _REGISTRATIONS and not isinstance(self._open_session(), LocalSession):
            return self._register
        return lambda *args, **kwargs: getattr(self._native(name), name)(*args, **kwargs)

    @property
    def _is_legacy(self) -> bool:
        return not isinstance(self._autocommit, bool)

    def _open_session(self) -> Session:
        if self._session is None:
            raise _sqlite3.ProgrammingError("Cannot operate on a closed database.")
        return self._session

    def _native(self, method: str) -> _sqlite3.Connection:
        session = self._open_session()
        if not isinstance(session, LocalSession):
            hint = "; use `coracle sql export` or `import`" if method in ("backup", "serialize", "deserialize") else ""
            raise _sqlite3.NotSupportedError(f"the replicated database does not support {method}(){hint}")
        return session.native

    def _register(self, name: str, *_args: object, **_kwargs: object) -> None:
        """SQLAlchemy and Django register functions on every connection, so only a statement that needs one fails."""
        self._python_functions.add(name.upper())

    def _begin_implicitly(self) -> None:
        if self._is_legacy and self._isolation_level is not None and not self._open_session().in_transaction:
            self._run(parse(f"BEGIN {self._isolation_level}"))

    def _end_transaction(self, sql: str) -> None:
        if self._open_session().in_transaction and self._autocommit is not True:
            self._run(parse(sql))

    def _run(self, statement: Statement, parameters: Any = ()) -> Result:
        session = self._open_session()
        values = statement.bind(parameters)
        if not statement.sql:
            return Result([], [])
        for name in self._python_functions & _BUILT_IN_FUNCTIONS:
            if name in statement.words:
                raise _unsupported_function(name)

        # Every transaction holds the write lock, so this one begins no earlier than its first statement.
        if self._autocommit is False and not session.in_transaction:
            session.execute(parse("BEGIN"))
        if self._trace is not None:
            self._trace(statement.sql)
        try:
            return self._execute(statement, values)
        except _sqlite3.NotSupportedError:
            if _DJANGO_FUNCTION not in self._python_functions:
                raise

        # The host has rejected the statement before running any of it. Other apps save these imports.
        from . import django_functions, macros

        return self._execute(*macros.expand(statement, values, django_functions.MACROS))

    def _execute(self, statement: Statement, values: list[Value]) -> Result:
        try:
            return self._open_session().execute(statement, values)
        except _sqlite3.OperationalError as error:
            if (missing := _MISSING_FUNCTION.search(str(error))) and missing[1].upper() in self._python_functions:
                raise _unsupported_function(missing[1]) from None
            raise


def _check_isolation_level(level: str | None) -> str | None:
    if level is not None and level.upper() not in _ISOLATION_LEVELS:
        raise ValueError("isolation_level string must be '', 'DEFERRED', 'IMMEDIATE', or 'EXCLUSIVE'")
    return level and level.upper()


def _unsupported_function(name: str) -> Exception:
    return _sqlite3.NotSupportedError(
        f"failed to run a statement that uses {name}: the replicated database cannot call Python code"
    )
