"""An ASGI 3 server, with the HTTP and lifespan protocols."""

import asyncio
import traceback
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import unquote

from . import loop, tasks
from .exchange import UNKNOWN_CLIENT, DisconnectedError, Exchange
from .streams import BodyError

Message = dict[str, Any]
AsgiApplication = Callable[[Message, Callable[[], Awaitable[Message]], Callable[[Message], Awaitable[None]]], Any]


class AsgiServer:
    """Runs the app's startup when it is created. Instances are discarded without notice, so shutdown never runs."""

    def __init__(self, app: AsgiApplication) -> None:
        self._app = app
        self._lifespan = _Lifespan(app)
        loop.run(self._lifespan.start())

    def serve(self, exchange: Exchange) -> None:
        tasks.run(self._serve(exchange))

    async def _serve(self, exchange: Exchange) -> None:
        scope = {
            "type": "http",
            # From 2.4, apps expect `send` to raise after a disconnect. `wasi:http` reports one only to a writer.
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": "1.1",
            "method": exchange.method,
            "scheme": exchange.scheme,
            "path": unquote(exchange.raw_path),
            "raw_path": exchange.raw_path.encode(),
            "query_string": exchange.query.encode(),
            "root_path": "",
            "headers": exchange.headers,
            "client": (UNKNOWN_CLIENT, 0),
            "server": exchange.server(),
            "state": self._lifespan.state.copy(),
        }
        connection = _Connection(exchange)
        try:
            await self._app(scope, connection.receive, connection.send)
            if not connection.closed.is_set():
                raise RuntimeError("failed to send the response: the app returned before completing it")
        except Exception as error:
            exchange.fail(error)
        finally:
            # The client must not wait for the tasks that remain.
            connection.closed.set()
            exchange.abort()


class _Connection:
    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._has_more_body = True
        # Set when the response is complete, or the client has disconnected.
        self.closed = asyncio.Event()

    async def receive(self) -> Message:
        if self._has_more_body and not self.closed.is_set():
            try:
                chunk = await self._exchange.reader().aread()
            except BodyError:
                self.closed.set()
            else:
                self._has_more_body = bool(chunk)
                return {"type": "http.request", "body": chunk, "more_body": self._has_more_body}

        await self.closed.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        exchange = self._exchange
        kind = message["type"]
        if kind == "http.response.start" and not exchange.is_started:
            exchange.start(message["status"], message.get("headers", ()))
        elif kind == "http.response.body" and exchange.is_started and not exchange.is_finished:
            await self._send_body(message.get("body", b""), message.get("more_body", False))
        else:
            raise RuntimeError(f"failed to send the response: unexpected ASGI message {kind!r}")

    async def _send_body(self, chunk: bytes, has_more: bool) -> None:
        try:
            # Nothing else would stop an endless stream in response to HEAD.
            if chunk and has_more and self._exchange.method == "HEAD":
                raise DisconnectedError("failed to write the body: the response has none")
            await self._exchange.awrite(chunk)
        except DisconnectedError:
            self.closed.set()
            raise

        if not has_more:
            self._exchange.finish()
            self.closed.set()


class _Lifespan:
    def __init__(self, app: AsgiApplication) -> None:
        self.state: dict[str, Any] = {}
        self._app = app
        self._events: asyncio.Queue[Message] = asyncio.Queue()
        self._replies: asyncio.Queue[Message] = asyncio.Queue()

    async def start(self) -> None:
        self._events.put_nowait({"type": "lifespan.startup"})
        self._task = asyncio.create_task(self._run())

        reply = await self._replies.get()
        if reply["type"] == "lifespan.startup.failed":
            raise RuntimeError(f"failed to start the app: {reply.get('message', '')}")

    async def _run(self) -> None:
        scope = {"type": "lifespan", "asgi": {"version": "3.0", "spec_version": "2.0"}, "state": self.state}
        try:
            await self._app(scope, self._events.get, self._replies.put)
        except Exception as error:
            # An app without lifespan support raises before it receives the first event.
            if self._events.empty() and self._replies.empty():
                traceback.print_exception(error)
        self._replies.put_nowait({"type": "lifespan.unsupported"})
