"""One outgoing request of `wasi:http`, which fails with the exceptions of a socket."""

import asyncio
import errno
import re
import socket
import weakref
from typing import NamedTuple

from componentize_py_types import Err, Ok
from wit_world.imports import outgoing_handler
from wit_world.imports import wasi_http_types as types
from wit_world.imports.poll import Pollable

from .. import loop, streams
from ..stdlib import tls

PROXY_ERROR = "failed to connect: the app cannot choose a proxy; set HTTP_PROXY or HTTPS_PROXY on the container instead"

# The other timeouts run during the connection attempt too. If they are equal, its timeout must expire first.
_CONNECT_HEAD_START_SECONDS = 0.05


class ConnectError(OSError):
    """No connection was made, so the request is safe to send again. `cause` is the error of a socket."""

    def __init__(self, cause: OSError) -> None:
        super().__init__(*cause.args)
        self.cause = cause


class Origin(NamedTuple):
    scheme: str
    host: str
    port: int

    def authority(self, host_header: str | None) -> str:
        """`wasi:http` takes both the address and the `Host` header from the authority, so they cannot differ."""
        host = self.host.strip("[]").rstrip(".").encode("idna").decode().lower()
        host = f"[{host}]" if ":" in host else host
        names = [f"{host}:{self.port}"]
        if self.port == (443 if self.scheme == "https" else 80):
            names.append(host)

        if host_header is not None and re.sub(r"\.(?=:|$)", "", host_header.lower()) not in names:
            raise ValueError(f"failed to send a request to {names[-1]}: its Host header cannot be {host_header!r}")
        return host_header or names[-1]


class Response(NamedTuple):
    status: int
    headers: list[tuple[str, bytes]]
    body: streams.BodyReader


class Request:
    """Starts at once. Write the body, if it has one, and then get the response."""

    def __init__(
        self,
        method: str,
        origin: Origin,
        target: str,
        headers: list[tuple[bytes, bytes]],
        connect_timeout: float | None,
    ) -> None:
        values = {name.lower(): value.decode("latin-1") for name, value in headers}
        if b"upgrade" in values:
            raise ValueError("failed to send a request: wasi:http cannot upgrade a connection, as WebSockets need")

        self._authority = origin.authority(values.get(b"host"))
        request = types.OutgoingRequest(streams.to_fields(headers))
        try:
            request.set_method(streams.to_method(method))
            request.set_scheme(types.Scheme_Https() if origin.scheme == "https" else types.Scheme_Http())
            request.set_authority(self._authority)
            request.set_path_with_query(target)
        except Err:
            raise ValueError(f"failed to send a request to {self._authority}: invalid method or URL") from None

        self.has_body = b"transfer-encoding" in values or values.get(b"content-length", "0") != "0"
        self._writer = streams.BodyWriter(request.body()) if self.has_body else None
        try:
            self._future = outgoing_handler.handle(request, _options(connect_timeout))
        except Err as error:
            raise _exception(error.value, self._authority) from None
        self._pollable = self._future.subscribe()
        self._finalizer = weakref.finalize(self, _drop, self._pollable, self._future)

    def write(self, data: bytes, timeout: float | None) -> bool:
        """Returns whether the server still reads the body. If not, the response has the cause."""
        assert self._writer is not None, "the headers announce a body"
        self._writer.timeout = _after_connect(timeout)
        try:
            self._writer.write(data)
        except streams.BodyError:
            return False
        return True

    async def awrite(self, data: bytes, timeout: float | None) -> bool:
        assert self._writer is not None, "the headers announce a body"
        self._writer.timeout = _after_connect(timeout)
        try:
            await self._writer.awrite(data)
        except streams.BodyError:
            return False
        return True

    def finish(self) -> None:
        """Marks the body as complete."""
        if self._writer is not None:
            self._writer.finish()

    def response(self, timeout: float | None) -> Response:
        """`timeout` also applies to each read of the response's body."""
        loop.block(self._pollable, _after_connect(timeout))
        return self._take_response(timeout)

    async def aresponse(self, timeout: float | None) -> Response:
        async with asyncio.timeout(_after_connect(timeout)):
            await loop.wait(self._pollable)
        return self._take_response(timeout)

    def close(self) -> None:
        """Cancels the request, unless its response has been taken."""
        if self._writer is not None:
            self._writer.close()
        self._finalizer()

    def _take_response(self, timeout: float | None) -> Response:
        outcome = self._future.get()
        self.close()
        assert isinstance(outcome, Ok), "the future is ready, and is read once"
        if isinstance(outcome.value, Err):
            raise _exception(outcome.value.value, self._authority)

        response = outcome.value.value
        with response:
            head = response.status(), streams.from_fields(response.headers())
            body = streams.BodyReader(response.consume(), timeout)
        return Response(*head, body)


def _drop(pollable: Pollable, future: types.FutureIncomingResponse) -> None:
    loop.release(pollable)
    future.__exit__(None, None, None)


def _after_connect(timeout: float | None) -> float | None:
    return None if timeout is None else timeout + _CONNECT_HEAD_START_SECONDS


def _options(connect_timeout: float | None) -> types.RequestOptions:
    """The guest times reads itself, because urllib3 sets their timeout only after it has sent the request."""
    options = types.RequestOptions()
    if connect_timeout is not None:
        options.set_connect_timeout(loop.nanoseconds(connect_timeout))
    options.set_first_byte_timeout(loop.nanoseconds(float("inf")))
    options.set_between_bytes_timeout(loop.nanoseconds(float("inf")))
    return options


def _exception(code: types.ErrorCode, authority: str) -> OSError:
    words = re.sub(r"(?<=.)(?=[A-Z])", " ", type(code).__name__.removeprefix("ErrorCode_")).lower()
    detail = getattr(code, "value", None)
    message = f"failed to call {authority}: {words}" + (f" ({detail})" if isinstance(detail, str) else "")

    match code:
        case types.ErrorCode_DnsError() | types.ErrorCode_DnsTimeout() | types.ErrorCode_DestinationNotFound():
            return ConnectError(socket.gaierror(socket.EAI_NONAME, message))
        case types.ErrorCode_ConnectionRefused():
            return ConnectError(ConnectionRefusedError(errno.ECONNREFUSED, message))
        case types.ErrorCode_ConnectionTimeout():
            return ConnectError(TimeoutError(message))
        case types.ErrorCode_TlsCertificateError():
            return ConnectError(tls.SSLCertVerificationError(f"{message}; the container's log has the cause"))
        case types.ErrorCode_TlsProtocolError() | types.ErrorCode_TlsAlertReceived():
            return ConnectError(tls.SSLError(message))
        case (
            types.ErrorCode_ConnectionLimitReached()
            | types.ErrorCode_DestinationIpProhibited()
            | types.ErrorCode_DestinationIpUnroutable()
            | types.ErrorCode_DestinationUnavailable()
            | types.ErrorCode_HttpRequestDenied()
        ):
            return ConnectError(OSError(errno.EHOSTUNREACH, message))
        case _:
            return ConnectionError(message)
