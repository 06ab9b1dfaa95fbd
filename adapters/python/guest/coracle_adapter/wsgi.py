"""A WSGI server (PEP 3333)."""

import io
import sys
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import unquote
from wsgiref.util import FileWrapper

from .exchange import UNKNOWN_CLIENT, Exchange
from .streams import CHUNK_BYTES

if TYPE_CHECKING:
    from collections.abc import Buffer
    from wsgiref.types import WSGIApplication

    from _typeshed import OptExcInfo

_UNPREFIXED = {"content-type": "CONTENT_TYPE", "content-length": "CONTENT_LENGTH"}


class WsgiServer:
    def __init__(self, app: "WSGIApplication") -> None:
        self._app = app

    def serve(self, exchange: Exchange) -> None:
        response = _Response(exchange)
        chunks = self._app(_environ(exchange), response.start_response)
        try:
            if isinstance(chunks, list) and len(chunks) == 1:
                response.set_default_length(len(chunks[0]))
            for chunk in chunks:
                if chunk:
                    response.write(chunk)
                    if not exchange.has_body:
                        break

            response.send_headers()
            exchange.finish()
        finally:
            if hasattr(chunks, "close"):
                chunks.close()


class _Response:
    """Holds the status and the headers back until the first chunk, so that an error can still replace them."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._status: str | None = None
        self._headers: list[tuple[str, str]] = []

    def start_response(
        self, status: str, headers: list[tuple[str, str]], exc_info: "OptExcInfo | None" = None
    ) -> Callable[[bytes], None]:
        error = exc_info[1] if exc_info else None
        if error is not None and self._exchange.is_started:
            raise error
        if error is None and self._status is not None:
            raise RuntimeError("failed to start the response: start_response() was already called")

        self._status = status
        self._headers = headers
        return self.write

    def set_default_length(self, length: int) -> None:
        if length and all(name.lower() != "content-length" for name, _ in self._headers):
            self._headers = [*self._headers, ("content-length", str(length))]

    def send_headers(self) -> None:
        if self._status is None:
            raise RuntimeError("failed to send the response: the app did not call start_response()")
        if not self._exchange.is_started:
            self._exchange.start(int(self._status[:3]), self._headers)

    def write(self, chunk: bytes) -> None:
        if not isinstance(chunk, (bytes, bytearray, memoryview)):
            raise TypeError(f"failed to send the response: its body must be bytes, not {type(chunk).__name__}")
        self.send_headers()
        self._exchange.write(chunk)


class _Input(io.RawIOBase):
    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: "Buffer") -> int:
        view = memoryview(buffer)
        chunk = self._exchange.reader().read(min(len(view), CHUNK_BYTES))
        view[: len(chunk)] = chunk
        return len(chunk)


class _FileWrapper(FileWrapper):
    """Reads large blocks, because each costs several calls to the host."""

    def __init__(self, file: IO[bytes], block_size: int = CHUNK_BYTES) -> None:
        super().__init__(file, max(block_size, CHUNK_BYTES))


def _environ(exchange: Exchange) -> dict[str, Any]:
    host, port = exchange.server()
    environ: dict[str, Any] = {
        "REQUEST_METHOD": exchange.method,
        "SCRIPT_NAME": "",
        "PATH_INFO": unquote(_latin1(exchange.raw_path), "latin-1"),
        "QUERY_STRING": _latin1(exchange.query),
        "SERVER_NAME": host,
        "SERVER_PORT": str(port),
        "SERVER_PROTOCOL": "HTTP/1.1",
        "REMOTE_ADDR": UNKNOWN_CLIENT,
        "wsgi.version": (1, 0),
        "wsgi.url_scheme": exchange.scheme,
        "wsgi.input": io.BufferedReader(_Input(exchange), 8192),
        "wsgi.input_terminated": True,
        "wsgi.errors": sys.stderr,
        "wsgi.file_wrapper": _FileWrapper,
        "wsgi.multithread": False,
        "wsgi.multiprocess": True,
        "wsgi.run_once": False,
    }

    for raw_name, raw_value in exchange.headers:
        name = raw_name.decode()
        # Otherwise a client's X_Forwarded_For would pass for a proxy's X-Forwarded-For.
        if "_" in name:
            continue
        key = _UNPREFIXED.get(name) or "HTTP_" + name.upper().replace("-", "_")
        value = raw_value.decode("latin-1")
        if key in environ:
            value = environ[key] + ("; " if name == "cookie" else ",") + value
        environ[key] = value
    return environ


def _latin1(text: str) -> str:
    """WSGI's strings hold one byte in each character."""
    return text if text.isascii() else text.encode().decode("latin-1")
