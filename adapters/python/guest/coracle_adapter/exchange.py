"""One HTTP request and its response, as both servers see them."""

import contextlib
import traceback
from collections.abc import Sequence

from componentize_py_types import Ok
from wit_world.imports import wasi_http_types as types

from . import sqlite, streams
from .streams import BodyError, BodyReader, BodyWriter

# `wasi:http` has no client address, but apps expect a valid one. Loopback would pass their checks for local access.
UNKNOWN_CLIENT = "0.0.0.0"


class Exchange:
    """Owns the request and the response."""

    def __init__(self, request: types.IncomingRequest, response_out: types.ResponseOutparam) -> None:
        self.method = streams.from_method(request.method())
        self.raw_path, _, self.query = (request.path_with_query() or "/").partition("?")
        self.scheme = "https" if isinstance(request.scheme(), types.Scheme_Https) else "http"
        self.authority = request.authority() or "localhost"
        self.headers = [header for header in streams.from_fields(request.headers()) if header[0] != "host"]
        self.headers.append(("host", self.authority.encode()))

        self.is_started = False
        self.is_finished = False
        self.has_body = self.method != "HEAD"

        self._request = request
        self._response_out = response_out
        self._reader: BodyReader | None = None
        self._writer: BodyWriter | None = None
        self._unsent_bytes: int | None = None

    def server(self) -> tuple[str, int]:
        """Returns the host and the port of the request's URL."""
        host, _, port = self.authority.rpartition(":")
        if host and port.isdecimal():
            return host, int(port)
        return self.authority, 443 if self.scheme == "https" else 80

    def reader(self) -> BodyReader:
        if self._reader is None:
            self._reader = BodyReader(self._request.consume())
        return self._reader

    def start(self, status: int, headers: Sequence[tuple[str, str | bytes]]) -> None:
        """Sends the status and the headers. Raises `ValueError` if they are invalid."""
        if not 200 <= status <= 999:
            raise ValueError(f"failed to send the response: {status} is not a final status code")

        self._unsent_bytes = None
        for name, value in headers:
            if name.lower() == "content-length":
                self._unsent_bytes = int(value)

        response = types.OutgoingResponse(streams.to_fields(headers))
        if status != 200:
            response.set_status_code(status)
        self.has_body = self.has_body and status not in (204, 304)
        if self.has_body:
            self._writer = BodyWriter(response.body())

        self.is_started = True
        types.ResponseOutparam.set(self._response_out, Ok(response))

    def write(self, data: bytes) -> None:
        if self._writer is not None:
            self._count(data)
            if self._unsent_bytes is None:
                sqlite.release_idle()
            try:
                self._writer.write(data)
            except BodyError as error:
                raise DisconnectedError(*error.args) from None

    async def awrite(self, data: bytes) -> None:
        if self._writer is not None:
            self._count(data)
            if self._unsent_bytes is None:
                sqlite.release_idle()
            try:
                await self._writer.awrite(data)
            except BodyError as error:
                raise DisconnectedError(*error.args) from None

    def finish(self) -> None:
        self.is_finished = True
        if self._writer is not None:
            self._writer.finish()

    def respond(self, status: int, text: str) -> None:
        body = text.encode()
        self.start(status, [("content-type", "text/plain; charset=utf-8"), ("content-length", str(len(body)))])
        self.write(body)
        self.finish()

    def fail(self, error: BaseException) -> None:
        """Logs `error`, unless the client has disconnected, and responds with 500 if the response has not started."""
        if not _is_disconnect(error):
            traceback.print_exception(error)
        if not self.is_started:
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
        self._request.__exit__(None, None, None)

    def _count(self, data: bytes) -> None:
        """The host reports an excess like a disconnect, which would not be logged."""
        if self._unsent_bytes is not None:
            self._unsent_bytes -= len(data)
            if self._unsent_bytes < 0:
                raise ValueError("failed to send the response: its body is longer than its Content-Length")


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
