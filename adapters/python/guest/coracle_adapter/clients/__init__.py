"""Makes the common HTTP clients send their requests through `wasi:http`.

urllib, requests, urllib3 and botocore build on `http.client`, which gets a socket that translates HTTP/1.1. httpx gets
new transports. So redirects, cookies, compression and retries remain the libraries' own.
"""

from .. import hooks
from . import http_client, httpx_transport


def install() -> None:
    hooks.after_import("http.client", http_client.patch_http_client)
    hooks.after_import("urllib.request", http_client.patch_urllib)
    hooks.after_import("urllib3.connection", http_client.patch_urllib3)
    hooks.after_import("httpx", httpx_transport.patch)
