"""`sqlite3.Cursor` and `sqlite3.Row`."""

import _sqlite3
import itertools
import re
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Self

from .decltypes import declared_types
from .session import Result
from .statement import Statement, parse, split

if TYPE_CHECKING:
    from .connection import Connection

_Converter = Callable[[bytes], object]


class Cursor:
    """Holds all rows of a statement, since the host returns them at once."""

    def __init__(self, connection: "Connection") -> None:
        self.connection = connection
        self.arraysize = 1
        self.description: tuple[tuple[Any, ...], ...] | None = None
        self.lastrowid: int | None = None
        self.row_factory: Callable[[Cursor, tuple[Any, ...]], Any] | None = None
        self.rowcount = -1
        self._converters: list[_Converter | None] = []
        self._rows: Iterator[tuple[Any, ...]] = iter(())
        self._is_closed = False

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        statement = self._begin(sql)
        result = self.connection._run(statement, parameters)
        session = self.connection._open_session()
        if statement.sql:
            self.lastrowid = session.last_insert_rowid
        if statement.is_dml:
            self.rowcount = session.changes
        if result.columns:
            self._set_result(statement, result)
        return self

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> Self:
        statement = self._begin(sql)
        if statement.is_read and statement.words:
            raise _sqlite3.ProgrammingError("executemany() can only execute DML statements.")

        count = 0
        for row in parameters:
            self.connection._run(statement, row)
            count += self.connection._open_session().changes
        if statement.is_dml:
            self.rowcount = count
        return self

    def executescript(self, script: str, /) -> Self:
        self._check()
        if not isinstance(script, str):
            raise TypeError(f"executescript() argument must be str, not {type(script).__name__}")

        if self.connection._is_legacy:
            self.connection.commit()
        for statement in split(script):
            self.connection._run(statement, [None] * len(statement.parameters))
        return self

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(itertools.islice(self, self.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        return list(self)

    def close(self) -> None:
        self.connection._open_session()
        self._is_closed = True
        self._rows = iter(())

    def setinputsizes(self, sizes: object, /) -> None:
        """Required by DB-API 2.0, and without effect in CPython too."""

    def setoutputsize(self, size: object, column: object = None, /) -> None:
        """Required by DB-API 2.0, and without effect in CPython too."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        self._check()
        row = next(self._rows)
        if self._converters or self.connection.text_factory is not str:
            row = tuple(self._convert(*pair) for pair in itertools.zip_longest(row, self._converters))
        return row if self.row_factory is None else self.row_factory(self, row)

    def _check(self) -> None:
        if self._is_closed:
            raise _sqlite3.ProgrammingError("Cannot operate on a closed cursor.")
        self.connection._open_session()

    def _begin(self, sql: str) -> Statement:
        self._check()
        self.description = None
        self.rowcount = -1
        self._rows = iter(())

        statement = parse(sql)
        if statement.is_dml:
            self.connection._begin_implicitly()
        return statement

    def _set_result(self, statement: Statement, result: Result) -> None:
        detect_types = self.connection._detect_types
        names = result.columns
        converters: list[_Converter | None] = [None] * len(names)
        if detect_types & _sqlite3.PARSE_DECLTYPES and result.rows:
            for index, kind in enumerate(declared_types(self.connection._open_session(), statement)[: len(names)]):
                converters[index] = _sqlite3.converters.get(re.split(r"[ (]", kind)[0].upper())
        if detect_types & _sqlite3.PARSE_COLNAMES:
            for index, name in enumerate(names):
                if annotation := re.search(r"\[([^][]*)\]", name):
                    converters[index] = _sqlite3.converters.get(annotation[1].upper(), converters[index])
            names = [re.split(r" ?\[", name)[0] for name in names]

        self.description = tuple((name, *[None] * 6) for name in names)
        self._converters = converters if any(converters) else []
        self._rows = iter(result.rows)

    def _convert(self, value: Any, converter: _Converter | None) -> Any:
        if converter is not None and value is not None:
            data = value if isinstance(value, bytes) else str(value).encode()
            return converter(data) if data else None
        if isinstance(value, str) and self.connection.text_factory is not str:
            return self.connection.text_factory(value.encode())
        return value


class Row:
    __slots__ = ("_description", "_values")

    def __init__(self, cursor: Cursor, values: tuple[Any, ...], /) -> None:
        self._description = cursor.description or ()
        self._values = values

    def keys(self) -> list[str]:
        return [column[0] for column in self._description]

    def __getitem__(self, key: int | str | slice) -> Any:
        if not isinstance(key, str):
            return self._values[key]

        key = key.lower()
        for column, value in zip(self._description, self._values, strict=False):
            if column[0].lower() == key:
                return value
        raise IndexError("No item with that key")

    def __iter__(self) -> Iterator[Any]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Row):
            return NotImplemented
        return (self._description, self._values) == (other._description, other._values)

    def __hash__(self) -> int:
        return hash((self._description, self._values))
