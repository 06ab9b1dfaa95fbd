"""An HTTP component on WASI 0.3, written with Spin's Python SDK."""

from urllib.parse import parse_qs, urlsplit

from spin_sdk import http


class HttpHandler(http.Handler):
    """The entry point. componentize-py finds it by this name."""

    async def handle_request(self, request: http.Request) -> http.Response:
        url = urlsplit(request.uri)
        print(request.method, url.path, flush=True)

        if url.path != "/":
            return text(404, "not found\n")
        name = parse_qs(url.query).get("name", ["world"])[0]
        return text(200, f"Hello from Python, {name}\n")


def text(status: int, body: str) -> http.Response:
    headers = {"content-type": "text/plain; charset=utf-8"}
    return http.Response(status, headers, body.encode())
