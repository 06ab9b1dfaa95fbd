"""The bindings that the guest's libraries use, on the test's own SQLite and clock. Import this before the adapter."""

import _sqlite3
import dataclasses
import enum
import sys
import time
from collections import deque
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any, ClassVar


@dataclasses.dataclass
class Ok:
    value: Any


@dataclasses.dataclass
class Err(Exception):
    value: Any


class Resource:
    """Fails where the host would trap: on a second drop, and on the drop of a parent before its child."""

    live: ClassVar[list["Resource"]] = []

    def __init__(self, parent: "Resource | None" = None) -> None:
        self.parent = parent
        self.live.append(self)

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *_: object) -> None:
        assert not any(other.parent is self for other in self.live), "the resource has children"
        self.live.remove(self)


class Pollable(Resource):
    def __init__(self, ready: Callable[[], bool], parent: Resource | None = None) -> None:
        super().__init__(parent)
        self.ready = ready

    def block(self) -> None:
        poll([self])


def poll(pollables: list[Pollable]) -> list[int]:
    assert all(pollable in Resource.live for pollable in pollables)
    while not (ready := [index for index, pollable in enumerate(pollables) if pollable.ready()]):
        time.sleep(0.001)
    return ready


def subscribe_duration(nanoseconds: int) -> Pollable:
    deadline = time.monotonic_ns() + nanoseconds
    return Pollable(lambda: time.monotonic_ns() >= deadline)


class Body(Resource):
    """An incoming body of `chunks`, which may end with an `Err`, or an outgoing one that accepts 4 bytes at a time."""

    def __init__(self, *chunks: bytes | Err) -> None:
        super().__init__()
        self.chunks = deque(chunks)
        self.written = b""
        self.is_finished = False

    def stream(self) -> "Stream":
        return Stream(self)

    write = stream

    def finish(self, trailers: None) -> None:
        self.is_finished = True
        self.__exit__()


class Stream(Resource):
    def __init__(self, body: Body) -> None:
        super().__init__(body)
        self.body = body

    def subscribe(self) -> Pollable:
        return Pollable(lambda: bool(self.body.chunks), self)

    def read(self, size: int) -> bytes:
        chunk = self.body.chunks.popleft() if self.body.chunks else b""
        if isinstance(chunk, Err):
            raise chunk
        return chunk

    def check_write(self) -> int:
        return 4

    def write(self, data: bytes) -> None:
        assert len(data) <= 4
        self.body.written += data


class Connection(Resource):
    """Like the host's, it enforces foreign keys, binds by position and reports only an error's message."""

    directory: ClassVar[str]

    def __init__(self, name: str) -> None:
        super().__init__()
        self.native = _sqlite3.connect(f"{self.directory}/{name}.host", isolation_level=None, timeout=0)
        self.native.execute("PRAGMA foreign_keys = ON")

    @classmethod
    def open(cls, name: str) -> "Connection":
        return cls(name)

    def execute(self, sql: str, parameters: list[Any]) -> SimpleNamespace:
        try:
            cursor = self.native.execute(_numbered(sql), [getattr(value, "value", None) for value in parameters])
            rows = [SimpleNamespace(values=[SimpleNamespace(value=value) for value in row]) for row in cursor]
        except _sqlite3.Error as error:
            raise Err(sys.modules["wit_world.imports.sqlite"].Error_Io(str(error))) from None
        return SimpleNamespace(columns=[column[0] for column in cursor.description or ()], rows=rows)

    def __exit__(self, *_: object) -> None:
        self.native.close()
        super().__exit__()


Hash = enum.Enum("Hash", "SHA1 SHA256 SHA384 SHA512")


def _numbered(sql: str) -> str:
    """CPython does not bind names by position. The tests use :a and :b, in that order."""
    return sql.replace(":a", "?1").replace(":b", "?2")


def _define(name: str, **members: object) -> ModuleType:
    """Any other name of the module is a case of a variant, with an optional payload."""

    def define_case(case: str) -> type:
        if case.startswith("__"):
            raise AttributeError(case)
        fields = [] if case == "Value_Null" else [("value", Any, dataclasses.field(default=None))]
        vars(module)[case] = variant = dataclasses.make_dataclass(case, fields)
        return variant

    module = sys.modules[name] = ModuleType(name)
    vars(module).update(members, __getattr__=define_case)
    parent, _, child = name.rpartition(".")
    if parent:
        setattr(sys.modules[parent], child, module)
    return module


_define("componentize_py_types", Ok=Ok, Err=Err)
_define("wit_world")
_define("wit_world.imports")
_define("wit_world.imports.monotonic_clock", subscribe_duration=subscribe_duration)
_define("wit_world.imports.poll", Pollable=Pollable, poll=poll)
_define("wit_world.imports.sqlite", Connection=Connection)
crypto: Any = _define("wit_world.imports.operations", Hash=Hash)
outgoing_handler: Any = _define("wit_world.imports.outgoing_handler")
streams: Any = _define("wit_world.imports.streams")
types: Any = _define("wit_world.imports.wasi_http_types", IncomingBody=Body, OutgoingBody=Body)

END_OF_STREAM = Err(streams.StreamError_Closed())
