"""Bodies and headers of `wasi:http`, for the servers and the clients.

Dropping a resource before its children traps, and the garbage collector finalizes a cycle in any order. So each body
keeps its resources reachable from a finalizer, which drops them in order.
"""

import asyncio
import io
import weakref
from collections.abc import Iterable

from componentize_py_types import Err
from wit_world.imports import wasi_http_types as types
from wit_world.imports.poll import Pollable
from wit_world.imports.streams import InputStream, OutputStream, StreamError, StreamError_Closed

from . import loop

Headers = Iterable[tuple[str | bytes, str | bytes]]

CHUNK_BYTES = 64 * 1024

FORBIDDEN_HEADERS = frozenset(
    {
        "connection",
        "host",
        "http2-settings",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "transfer-encoding",
        "upgrade",
    }
)

_METHODS: dict[str, types.Method] = {
    "GET": types.Method_Get(),
    "HEAD": types.Method_Head(),
    "POST": types.Method_Post(),
    "PUT": types.Method_Put(),
    "DELETE": types.Method_Delete(),
    "CONNECT": types.Method_Connect(),
    "OPTIONS": types.Method_Options(),
    "TRACE": types.Method_Trace(),
    "PATCH": types.Method_Patch(),
}
_METHOD_NAMES = {type(method): name for name, method in _METHODS.items()}


class BodyError(ConnectionError):
    """The peer has disconnected, or the body does not match its `Content-Length`."""


def to_method(name: str) -> types.Method:
    return _METHODS.get(name) or types.Method_Other(name)


def from_method(method: types.Method) -> str:
    return method.value if isinstance(method, types.Method_Other) else _METHOD_NAMES[type(method)]


def to_entries(headers: Headers) -> list[tuple[str, bytes]]:
    """Keeps repeated headers, and omits the forbidden ones. Strings are Latin-1, and names become lower case."""
    entries = []
    for raw_name, value in headers:
        name = (raw_name if isinstance(raw_name, str) else str(raw_name, "latin-1")).lower()
        if name not in FORBIDDEN_HEADERS:
            entries.append((name, (value.encode("latin-1") if isinstance(value, str) else bytes(value)).strip(b" \t")))
    return entries


def to_fields(headers: Headers) -> types.Fields:
    """Converts as `to_entries` does. Raises `ValueError` for bad syntax."""
    entries = to_entries(headers)
    try:
        return types.Fields.from_list(entries)
    except Err:
        names = ", ".join(repr(name) for name, _ in entries)
        raise ValueError(f"failed to send headers: one of {names} has an invalid name or value") from None


def from_fields(fields: types.Fields) -> list[tuple[str, bytes]]:
    """Returns the entries, whose names are in lower case, and drops `fields`."""
    with fields:
        entries = fields.entries()
    return entries


class _Handles:
    """A body, its stream and the stream's pollable, which is created on first use."""

    def __init__(self, body: types.IncomingBody | types.OutgoingBody, stream: InputStream | OutputStream) -> None:
        self._body = body
        self._stream = stream
        self._pollable: Pollable | None = None

    def pollable(self) -> Pollable:
        if self._pollable is None:
            self._pollable = self._stream.subscribe()
        return self._pollable

    def drop_children(self) -> None:
        if self._pollable is not None:
            loop.release(self._pollable)
        self._stream.__exit__(None, None, None)

    def drop(self) -> None:
        self.drop_children()
        self._body.__exit__(None, None, None)


class BodyReader:
    """Owns an incoming body. A read returns up to `size` bytes, and `b""` only at the end of a complete body.

    Reads raise `BodyError`, or `TimeoutError` after `timeout` seconds without data.
    """

    def __init__(self, body: types.IncomingBody, timeout: float | None = None) -> None:
        self.timeout = timeout
        self._stream = body.stream()
        self._handles = _Handles(body, self._stream)
        self._finalizer = weakref.finalize(self, self._handles.drop)
        self._is_complete = False

    def read(self, size: int = CHUNK_BYTES) -> bytes:
        while (chunk := self._try_read(size)) is None:
            loop.block(self._handles.pollable(), self.timeout)
        return chunk

    async def aread(self, size: int = CHUNK_BYTES) -> bytes:
        while (chunk := self._try_read(size)) is None:
            async with asyncio.timeout(self.timeout):
                await loop.wait(self._handles.pollable())
        return chunk

    def close(self) -> None:
        """Can be called again, and while a task waits in `aread`."""
        self._finalizer()

    def _try_read(self, size: int) -> bytes | None:
        if self._is_complete or size == 0:
            return b""
        if not self._finalizer.alive:
            raise BodyError("failed to read the body: it was closed before its end")

        try:
            return self._stream.read(size) or None
        except Err as error:
            cause = _describe(error.value)
        self.close()
        if cause is not None:
            raise BodyError(f"failed to read the body: {cause}")
        self._is_complete = True
        return b""


class BufferedBody(io.BytesIO):
    """A body that has arrived completely, with the methods of `BodyReader`."""

    async def aread(self) -> bytes:
        return self.read()


class BodyWriter:
    """Owns an outgoing body. Unless `finish` succeeds, the peer sees it as incomplete.

    Writes are not buffered. They raise `BodyError`, or `TimeoutError` after `timeout` seconds without progress.
    """

    def __init__(self, body: types.OutgoingBody, timeout: float | None = None) -> None:
        self.timeout = timeout
        self._body = body
        self._stream = body.write()
        self._handles = _Handles(body, self._stream)
        self._finalizer = weakref.finalize(self, self._handles.drop)

    def write(self, data: bytes) -> None:
        offset = 0
        while (offset := self._try_write(data, offset)) < len(data):
            loop.block(self._handles.pollable(), self.timeout)

    async def awrite(self, data: bytes) -> None:
        offset = 0
        while (offset := self._try_write(data, offset)) < len(data):
            async with asyncio.timeout(self.timeout):
                await loop.wait(self._handles.pollable())

    def finish(self) -> None:
        if self._finalizer.detach() is None:
            raise BodyError("failed to finish the body: it is closed")

        self._handles.drop_children()
        try:
            types.OutgoingBody.finish(self._body, None)
        except Err:
            raise BodyError("failed to finish the body: its size differs from its Content-Length") from None

    def close(self) -> None:
        """Aborts the body, unless it is finished. Can be called again, and while a task waits in `awrite`."""
        self._finalizer()

    def _try_write(self, data: bytes, offset: int) -> int:
        """Writes as much as the stream accepts without waiting, and returns the new offset."""
        if offset < len(data) and not self._finalizer.alive:
            raise BodyError("failed to write the body: it is closed")

        try:
            while offset < len(data) and (capacity := self._stream.check_write()):
                chunk = bytes(data[offset : offset + capacity])
                self._stream.write(chunk)
                offset += len(chunk)
            return offset
        except Err as error:
            cause = _describe(error.value)
        self.close()
        raise BodyError(f"failed to write the body: {cause or 'the peer has disconnected'}")


def _describe(error: StreamError) -> str | None:
    """Returns `None` for the end of the stream."""
    if isinstance(error, StreamError_Closed):
        return None
    with error.value:
        description = error.value.to_debug_string()
    return description
