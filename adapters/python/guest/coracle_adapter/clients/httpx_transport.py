"""Replaces the methods of httpx's two default transports, so that subclasses and wrappers of them work too."""

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from typing import Any

from ..stdlib import tls
from .request import PROXY_ERROR, ConnectError, Origin, Request, Response

_RETRY_BACKOFF_SECONDS = 0.5


def patch(httpx: Any) -> None:
    for target, transport in ((httpx.HTTPTransport, _Transport), (httpx.AsyncHTTPTransport, _AsyncTransport)):
        _replace_pool(httpx, target, transport)
    httpx.HTTPTransport.handle_request = lambda self, request: self._pool.send(request)
    httpx.AsyncHTTPTransport.handle_async_request = lambda self, request: self._pool.send(request)


def _replace_pool(httpx: Any, target: Any, transport: type["_Base"]) -> None:
    signature = inspect.signature(target.__init__)
    # httpx checks the class of a response's stream.
    stream_class = type("Stream", (_Stream, httpx.SyncByteStream, httpx.AsyncByteStream), {})

    def initialize(self: Any, *args: Any, **kwargs: Any) -> None:
        self._pool = transport(httpx, stream_class, signature.bind(self, *args, **kwargs).arguments)

    target.__init__ = initialize
    # The base classes close the transport at the end of a `with` block, and have nothing to release.
    for name in vars(target).keys() & {"__enter__", "__exit__", "close", "__aenter__", "__aexit__", "aclose"}:
        delattr(target, name)


@contextmanager
def _httpx_errors(httpx: Any, on_timeout: type[Exception], on_failure: type[Exception]) -> Iterator[None]:
    try:
        yield
    except ConnectError as error:
        kind = httpx.ConnectTimeout if isinstance(error.cause, TimeoutError) else httpx.ConnectError
        raise kind(str(error.cause)) from error.cause
    except TimeoutError as error:
        raise on_timeout("timed out") from error
    except OSError as error:
        raise on_failure(str(error)) from error


class _Stream:
    def __init__(self, httpx: Any, response: Response) -> None:
        self._errors = httpx, httpx.ReadTimeout, httpx.RemoteProtocolError
        self._body = response.body

    def __iter__(self) -> Iterator[bytes]:
        with _httpx_errors(*self._errors):
            yield from iter(self._body.read, b"")

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with _httpx_errors(*self._errors):
            while chunk := await self._body.aread():
                yield chunk

    def close(self) -> None:
        self._body.close()

    async def aclose(self) -> None:
        self._body.close()


class _Base:
    def __init__(self, httpx: Any, stream_class: type[_Stream], settings: dict[str, Any]) -> None:
        self._httpx = httpx
        self._stream_class = stream_class
        self._settings = settings
        self._write_errors = httpx, httpx.WriteTimeout, httpx.WriteError
        self._read_errors = httpx, httpx.ReadTimeout, httpx.RemoteProtocolError

    def _retry_delays(self, request: Any) -> list[float]:
        """A failed connection attempt may have consumed part of the body, so only a body in memory is sent again."""
        retries = self._settings.get("retries", 0) if isinstance(request.stream, self._httpx.ByteStream) else 0
        return [attempt and _RETRY_BACKOFF_SECONDS * 2 ** (attempt - 1) for attempt in range(retries)]

    def _start(self, request: Any) -> Request:
        httpx = self._httpx
        url = request.url
        if url.scheme not in ("http", "https"):
            raise httpx.UnsupportedProtocol("Request URL is missing an 'http://' or 'https://' protocol.")
        if self._settings.get("proxy"):
            raise httpx.ProxyError(PROXY_ERROR)
        if self._settings.get("uds") or self._settings.get("local_address"):
            raise httpx.ConnectError("failed to connect: the app cannot choose a Unix socket or its source address")

        origin = Origin(url.scheme, url.raw_host.decode(), url.port or (443 if url.scheme == "https" else 80))
        with _httpx_errors(httpx, httpx.ConnectTimeout, httpx.ConnectError):
            if url.scheme == "https":
                self._check_tls_settings()
            try:
                target = url.raw_path.decode()
                return Request(request.method, origin, target, request.headers.raw, _timeout(request, "connect"))
            except ValueError as error:
                raise httpx.LocalProtocolError(str(error)) from None

    def _check_tls_settings(self) -> None:
        verify = self._settings.get("verify", True)
        if isinstance(verify, tls._SSLContext):
            tls.check_context(verify)
        tls.check(
            verifies=verify is not False,
            ca_locations=[] if isinstance(verify, (bool, tls._SSLContext)) else [verify],
            has_client_certificate=bool(self._settings.get("cert")),
        )

    def _convert(self, response: Response) -> Any:
        headers = [(name.encode(), value) for name, value in response.headers]
        return self._httpx.Response(response.status, headers=headers, stream=self._stream_class(self._httpx, response))


class _Transport(_Base):
    def send(self, request: Any) -> Any:
        for delay in self._retry_delays(request):
            try:
                return self._send_once(request)
            except (self._httpx.ConnectError, self._httpx.ConnectTimeout):
                time.sleep(delay)
        return self._send_once(request)

    def _send_once(self, request: Any) -> Any:
        with closing(self._start(request)) as outgoing:
            with _httpx_errors(*self._write_errors):
                for chunk in request.stream if outgoing.has_body else ():
                    if not outgoing.write(chunk, _timeout(request, "write")):
                        break
                else:
                    outgoing.finish()
            with _httpx_errors(*self._read_errors):
                return self._convert(outgoing.response(_timeout(request, "read")))


class _AsyncTransport(_Base):
    async def send(self, request: Any) -> Any:
        for delay in self._retry_delays(request):
            try:
                return await self._send_once(request)
            except (self._httpx.ConnectError, self._httpx.ConnectTimeout):
                await asyncio.sleep(delay)
        return await self._send_once(request)

    async def _send_once(self, request: Any) -> Any:
        with closing(self._start(request)) as outgoing:
            if outgoing.has_body:
                with _httpx_errors(*self._write_errors):
                    async for chunk in request.stream:
                        if not await outgoing.awrite(chunk, _timeout(request, "write")):
                            break
                    else:
                        outgoing.finish()
            with _httpx_errors(*self._read_errors):
                return self._convert(await outgoing.aresponse(_timeout(request, "read")))


def _timeout(request: Any, phase: str) -> float | None:
    timeout: float | None = request.extensions.get("timeout", {}).get(phase)
    return timeout
