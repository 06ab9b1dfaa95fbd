"""Connects `http.client`, urllib and urllib3 to an `HTTPSocket`."""

import functools
import socket
from collections.abc import Callable
from typing import Any

from ..stdlib import tls
from .http_socket import HTTPSocket
from .request import PROXY_ERROR, Origin


def patch_http_client(module: Any) -> None:
    def connect(connection: Any) -> None:
        is_https = isinstance(connection, module.HTTPSConnection)
        if is_https:
            tls.check_context(connection._context)
        connection.sock = _open(connection, is_https, getattr(connection, "_convert_error", lambda error: error))

    module.HTTPConnection.connect = module.HTTPSConnection.connect = connect


def patch_urllib(module: Any) -> None:
    do_open = module.AbstractHTTPHandler.do_open

    def open_with_url_errors(handler: Any, connection_class: Any, request: Any, **arguments: Any) -> Any:
        def create(*args: Any, **kwargs: Any) -> Any:
            connection = connection_class(*args, **kwargs)
            connection._convert_error = module.URLError
            return connection

        return do_open(handler, create, request, **arguments)

    module.AbstractHTTPHandler.do_open = open_with_url_errors
    # The runtime applies the proxy variables. requests and httpx also read them through this function.
    module.getproxies = dict


def patch_urllib3(module: Any) -> None:
    def convert(connection: Any, error: OSError) -> Exception:
        converted: Exception = error
        if isinstance(error, TimeoutError):
            converted = module.ConnectTimeoutError(connection, str(error))
        elif isinstance(error, socket.gaierror) and hasattr(module, "NameResolutionError"):
            converted = module.NameResolutionError(connection.host, connection, error)
        elif not isinstance(error, tls.SSLError):
            converted = module.NewConnectionError(connection, str(error))
        return converted

    def connect(connection: Any, is_https: bool) -> None:
        if getattr(connection, "proxy", None):
            raise module.NewConnectionError(connection, PROXY_ERROR)
        if is_https:
            _check_urllib3_settings(connection)
            connection.is_verified = True
        connection.sock = _open(connection, is_https, functools.partial(convert, connection))

    module.HTTPConnection.connect = functools.partialmethod(connect, False)
    module.HTTPSConnection.connect = functools.partialmethod(connect, True)
    # A socket serves one request, so a pool must never reuse it.
    module.HTTPConnection.is_connected = False


def _check_urllib3_settings(connection: Any) -> None:
    if connection.ssl_context is not None:
        tls.check_context(connection.ssl_context)
    tls.check(
        verifies=connection.cert_reqs not in ("CERT_NONE", "NONE", tls.CERT_NONE),
        ca_locations=[connection.ca_certs, connection.ca_cert_dir, connection.ca_cert_data],
        has_client_certificate=bool(connection.cert_file),
    )
    names = {connection.assert_hostname, connection.server_hostname}
    if connection.assert_fingerprint or not names <= {None, False, connection.host}:
        raise tls.SSLError("failed to connect: the certificate can be checked only against the URL's host")


def _open(connection: Any, is_https: bool, convert: Callable[[OSError], Exception]) -> HTTPSocket:
    if connection._tunnel_host:
        raise OSError(PROXY_ERROR)
    if connection.source_address:
        raise OSError("failed to connect: the app cannot choose its source address")

    timeout = connection.timeout
    if timeout is not None and not isinstance(timeout, (int, float)):
        timeout = socket.getdefaulttimeout()
    return HTTPSocket(Origin("https" if is_https else "http", connection.host, connection.port), timeout, convert)
