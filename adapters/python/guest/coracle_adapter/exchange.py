"""One HTTP request and its response, as both servers see them."""

import contextlib
import traceback
from collections.abc import Callable
from dataclasses import dataclass

from componentize_py_types import Err, Ok
from wit_world.imports import wasi_http_types as types
from wit_world.imports.streams import OutputStream

from . import sqlite, streams
from .streams import BodyError, BodyReader, BodyWriter, BufferedBody

# `wasi:http` has no client address, but apps expect a valid one. Loopback would pass their checks for local access.
UNKNOWN_CLIENT = "0.0.0.0"

# A longer body is not worth copying behind its head.
_MAX_BUFFERED_BYTES = 64 * 1024


@dataclass
class Responder:
    """The handles through which a call can respond. Only `coracle:http/buffered-handler` has an `output`."""

    response_out: types.ResponseOutparam | None = None
    output: OutputStream | None = None


def from_incoming(request: types.IncomingRequest, response_out: types.ResponseOutparam) -> "Exchange":
    """Borrows a request of `wasi:http`."""
    return Exchange(
        streams.from_method(request.method()),
        "https" if isinstance(request.scheme(), types.Scheme_Https) else "http",
        request.authority() or "localhost",
        request.path_with_query() or "/",
        [(name.encode(), value) for name, value in streams.from_fields(request.headers()) if name != "host"],
        lambda: BodyReader(request.consume()),
        Responder(response_out),
    )


def from_buffered(head: str, body: bytes | None, responder: Responder) -> "Exchange":
    """Parses a request of `coracle:http/buffered-handler`."""
    method, scheme, authority, target, *rest = head.split("\n", 4)
    lines = rest[0].encode().split(b"\n") if rest else []
    headers = list(zip(lines[::2], lines[1::2], strict=True))
    return Exchange(method, scheme, authority, target, headers, lambda: BufferedBody(body or b""), responder)


class Exchange:
    """Owns the bodies of the request and the response. The names in `headers` are in lower case."""

    def __init__(
        self,
        method: str,
        scheme: str,
        authority: str,
        target: str,
        headers: list[tuple[bytes, bytes]],
        open_body: Callable[[], BodyReader | BufferedBody],
        responder: Responder,
    ) -> None:
        self.method = method
        self.raw_path, _, self.query = target.partition("?")
        self.scheme = scheme
        self.authority = authority
        self.headers = [*headers, (b"host", authority.encode())]

        self.is_started = False
        self.is_finished = False
        self.has_body = method != "HEAD"

        self._open_body = open_body
        self._responder = responder
        self._reader: BodyReader | BufferedBody | None = None
        self._writer: BodyWriter | None = None
        self._unsent_bytes: int | None = None
        self._pending_head: tuple[int, list[tuple[str, bytes]]] | None = None

    def server(self) -> tuple[str, int]:
        """Returns the host and the port of the request's URL."""
        host, _, port = self.authority.rpartition(":")
        if host and port.isdecimal():
            return host, int(port)
        return self.authority, 443 if self.scheme == "https" else 80

    def reader(self) -> BodyReader | BufferedBody:
        if self._reader is None:
            self._reader = self._open_body()
        return self._reader

    def start(self, status: int, headers: streams.Headers) -> None:
        """Sends the status and the headers. Raises `ValueError` if they are invalid.

        Before a short body of known length, the first write does both. That write usually has the whole body.
        """
        if not 200 <= status <= 999:
            raise ValueError(f"failed to send the response: {status} is not a final status code")

        entries = streams.to_entries(headers)
        self._unsent_bytes = None
        for name, value in entries:
            if name == "content-length":
                self._unsent_bytes = int(value)

        self.has_body = self.method != "HEAD" and status not in (204, 304)
        length = self._unsent_bytes if self.has_body else 0
        if self._responder.output is not None and length is not None and 0 < length <= _MAX_BUFFERED_BYTES:
            self._pending_head = (status, entries)
        else:
            self._send_head(status, entries, b"" if length == 0 else None)
        self.is_started = True

    def write(self, data: bytes) -> None:
        if (writer := self._begin_write(data)) is not None:
            try:
                writer.write(data)
            except BodyError as error:
                raise DisconnectedError(*error.args) from None

    async def awrite(self, data: bytes) -> None:
        if (writer := self._begin_write(data)) is not None:
            try:
                await writer.awrite(data)
            except BodyError as error:
                raise DisconnectedError(*error.args) from None

    def finish(self) -> None:
        self.is_finished = True
        if self._pending_head is not None:
            self._send_head(*self._pending_head, None)
        if self._writer is not None:
            self._writer.finish()

    def respond(self, status: int, text: str) -> None:
        body = text.encode()
        self.start(status, [("content-type", "text/plain; charset=utf-8"), ("content-length", str(len(body)))])
        self.write(body)
        self.finish()

    def fail(self, error: BaseException) -> None:
        """Logs `error`, unless the client has disconnected, and responds with 500 if nothing has been sent."""
        if not _is_disconnect(error):
            traceback.print_exception(error)
        if not self.is_started or self._pending_head is not None:
            with contextlib.suppress(ConnectionError):
                self.respond(500, "Internal Server Error\n")

    def abort(self) -> None:
        """Ends an unfinished response, which the client then sees as incomplete."""
        if self._writer is not None:
            self._writer.close()

    def close(self) -> None:
        self.abort()
        if self._reader is not None:
            self._reader.close()

    def _begin_write(self, data: bytes) -> BodyWriter | None:
        """Returns the writer for `data`, unless `data` has been sent with the head or must be discarded."""
        if not self.has_body:
            return None

        if self._unsent_bytes is None:
            sqlite.release_idle()
        else:
            self._unsent_bytes -= len(data)
            # The host reports an excess like a disconnect, which would not be logged.
            if self._unsent_bytes < 0:
                raise ValueError("failed to send the response: its body is longer than its Content-Length")

        if self._pending_head is not None:
            self._send_head(*self._pending_head, data if self._unsent_bytes == 0 else None)
        return self._writer

    def _send_head(self, status: int, entries: list[tuple[str, bytes]], whole_body: bytes | None) -> None:
        """Sends `whole_body` too if that is possible, and otherwise creates the writer."""
        output = self._responder.output
        if output is None or whole_body is None or not _send_buffered(output, status, entries, whole_body):
            response = types.OutgoingResponse(streams.to_fields(entries))
            if status != 200:
                response.set_status_code(status)
            if self.has_body:
                self._writer = BodyWriter(response.body())

            assert self._responder.response_out is not None, "the host has passed one"
            types.ResponseOutparam.set(self._responder.response_out, Ok(response))
        self._pending_head = None


def _send_buffered(output: OutputStream, status: int, entries: list[tuple[str, bytes]], body: bytes) -> bool:
    """Sends a whole response with one call to the host. If this returns false, nothing has been sent."""
    lines = [b"%d\n%d\n" % (status, len(entries))]
    lines += [b"%s\n%s\n" % (name.encode(), value) for name, value in entries]
    head = b"".join(lines)
    # A line break in a name or a value would inject a header.
    if head.count(b"\n") != 2 * len(lines):
        return False

    try:
        output.write(head + body)
    except Err:
        return False
    return True


class DisconnectedError(ConnectionError):
    """The client no longer receives the response."""


def _is_disconnect(error: BaseException | None, outer: tuple[int, ...] = ()) -> bool:
    # An exception that is raised again out of its group has that group as its context.
    if error is None or id(error) in outer:
        return False

    outer = (*outer, id(error))
    if isinstance(error, BaseExceptionGroup):
        return all(_is_disconnect(member, outer) for member in error.exceptions)
    return isinstance(error, DisconnectedError) or _is_disconnect(error.__context__, outer)
