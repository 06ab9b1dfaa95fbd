"""A socket for `http.client`, which translates between HTTP/1.1 and one request of `wasi:http`."""

import io
from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING

from ..streams import BodyReader
from .request import PROXY_ERROR, ConnectError, Origin, Request, Response

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

_CRLF = b"\r\n"
_REASONS = {status.value: status.phrase for status in HTTPStatus}


class HTTPSocket:
    """A failure to connect shows only when the response is read. `convert` turns it into the library's exception."""

    def __init__(self, origin: Origin, timeout: float | None, convert: Callable[[OSError], Exception]) -> None:
        self._origin = origin
        self._timeout = timeout
        self._convert = convert
        self._buffer = bytearray()
        self._request: Request | None = None
        self._is_sending = True
        self._is_chunked = False
        # The bytes that the body or its current chunk still lacks.
        self._remaining = 0

    def settimeout(self, timeout: float | None) -> None:
        self._timeout = timeout

    def gettimeout(self) -> float | None:
        return self._timeout

    def sendall(self, data: "ReadableBuffer") -> None:
        if not self._is_sending:
            return

        self._buffer += data
        if self._request is None and _CRLF * 2 in self._buffer:
            self._request = self._start(self._take_until(_CRLF * 2))
        if self._request is not None:
            self._send_body(self._request)

    def makefile(self, mode: str) -> io.BufferedReader:
        """The file outlives the socket, once the response's head has been read."""
        return io.BufferedReader(_ResponseFile(self._receive))

    def close(self) -> None:
        if self._request is not None:
            self._request.close()

    def _receive(self) -> Response:
        assert self._request is not None, "http.client sends a request before it reads"
        try:
            return self._request.response(self._timeout)
        except ConnectError as error:
            raise self._convert(error.cause) from None
        finally:
            self.close()

    def _start(self, head: bytes) -> Request:
        request_line, *lines = head.replace(b"\r\n ", b" ").replace(b"\r\n\t", b" ").split(_CRLF)
        method, target, _ = request_line.decode("latin-1").split(" ")
        if not target.startswith(("/", "*")):
            raise self._convert(OSError(PROXY_ERROR))

        headers = [(name.lower(), value.strip()) for name, _, value in (line.partition(b":") for line in lines)]
        values = dict(headers)
        self._is_chunked = b"transfer-encoding" in values
        self._remaining = 0 if self._is_chunked else int(values.get(b"content-length", 0))
        try:
            return Request(method, self._origin, target, headers, self._timeout)
        except ConnectError as error:
            raise self._convert(error.cause) from None

    def _send_body(self, request: Request) -> None:
        while self._is_sending:
            if self._remaining and self._buffer:
                data = bytes(self._buffer[: self._remaining])
                del self._buffer[: len(data)]
                self._remaining -= len(data)
                self._is_sending = request.write(data, self._timeout)
            elif self._remaining or (self._is_chunked and _CRLF not in self._buffer):
                return
            # A line holds the size of the next chunk, or is the empty one after a chunk.
            elif self._is_chunked and not (line := self._take_until(_CRLF)):
                continue
            elif self._is_chunked and (size := int(line.partition(b";")[0], 16)):
                self._remaining = size
            else:
                self._is_sending = False
                request.finish()

    def _take_until(self, separator: bytes) -> bytes:
        taken, _, self._buffer = self._buffer.partition(separator)
        return bytes(taken)


class _ResponseFile(io.RawIOBase):
    """A response in HTTP/1.1. It closes the connection, since the runtime has the pool of real connections."""

    def __init__(self, receive: Callable[[], Response]) -> None:
        self._receive = receive
        self._body: BodyReader | None = None
        self._is_chunked = False
        self._is_complete = False
        self._pending = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: "WriteableBuffer") -> int:
        if self._body is None:
            self._pending = memoryview(self._read_head())
        elif not self._pending and not self._is_complete:
            data = self._body.read()
            self._is_complete = not data
            self._pending = memoryview(b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data)

        target = memoryview(buffer)
        size = min(len(target), len(self._pending))
        target[:size] = self._pending[:size]
        self._pending = self._pending[size:]
        return size

    def close(self) -> None:
        if self._body is not None:
            self._body.close()
        super().close()

    def _read_head(self) -> bytes:
        status, headers, self._body = self._receive()
        self._is_chunked = status not in (204, 304) and all(name != "content-length" for name, _ in headers)

        lines = [f"HTTP/1.1 {status} {_REASONS.get(status, '')}".encode()]
        lines += [name.encode() + b": " + value for name, value in headers]
        lines += [b"transfer-encoding: chunked"] if self._is_chunked else []
        return _CRLF.join([*lines, b"connection: close", _CRLF])
