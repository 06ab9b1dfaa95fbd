"""The component's exports. componentize-py finds the classes by their names."""

import atexit
import functools
import gc
import inspect
import sys
import traceback
import weakref
from datetime import UTC, datetime

import wit_world
from componentize_py_types import Err
from wit_world import exports
from wit_world.imports import environment
from wit_world.imports.exit import exit_with_code
from wit_world.imports.streams import OutputStream
from wit_world.imports.wasi_http_types import IncomingRequest, ResponseOutparam
from wit_world.imports.wasmcloud_messaging_types import BrokerMessage

from . import command, loader, snapshot, sqlite, tasks
from .exchange import Exchange, Responder, from_buffered, from_incoming
from .stdlib import terminal, threads

HEALTH_PATH = "/.well-known/coracle/health"

# The buffered handler keeps its handles between calls.
_buffered = Responder()


class IncomingHandler(exports.IncomingHandler):
    def handle(self, request: IncomingRequest, response_out: ResponseOutparam) -> None:
        with request:
            _handle(from_incoming(request, response_out))


class BufferedHandler(exports.BufferedHandler):
    def handle(
        self, head: str, body: bytes | None, output: OutputStream | None, response_out: ResponseOutparam | None
    ) -> None:
        if output is not None:
            _buffered.output = output
        if response_out is not None:
            _buffered.response_out = response_out
        _handle(from_buffered(head, body, _buffered))


class Handler(exports.Handler):
    def handle_message(self, msg: BrokerMessage) -> None:
        if (error := _call_handler("on_message", msg.subject, msg.body)) is not None:
            raise Err(error)


class WitWorld(wit_world.WitWorld):
    def handle_cron_event(self, tick: wit_world.Tick) -> None:
        if (error := _call_handler("on_cron", datetime.fromtimestamp(tick.timestamp, UTC))) is not None:
            raise Err(wit_world.CronError_Other(error))


class Run(exports.Run):
    def run(self) -> None:
        snapshot.resume()
        loader.prepare_task()
        terminal.buffer_output()
        exit_code = command.run(environment.get_arguments())

        # The interpreter is never finalized. The hook of `weakref` would drop the host's resources while they are used.
        atexit.unregister(weakref.finalize._exitfunc)  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
        sqlite.end_call()
        # Collecting the program's globals flushes the files that it has left open.
        sys.modules.pop("__main__", None)
        gc.collect()
        terminal.flush_output()
        exit_with_code(exit_code)


@functools.cache
def _app() -> loader.App:
    snapshot.resume()
    try:
        return loader.load()
    finally:
        sqlite.end_call()


def _handle(exchange: Exchange) -> None:
    try:
        _serve(exchange)
    except BaseException as error:
        exchange.fail(error)
    finally:
        exchange.close()
        sqlite.end_call()


def _serve(exchange: Exchange) -> None:
    app = _app()
    threads.fire_due_timers()
    # A timer's open transaction must not block the request.
    sqlite.end_call()

    if exchange.raw_path == HEALTH_PATH and exchange.method in ("GET", "HEAD"):
        for name in app.required_handlers:
            app.handler(name)
        exchange.respond(200, "ok\n")
    elif app.server is None:
        exchange.respond(404, "Not Found\n")
    else:
        app.server.serve(exchange)


def _call_handler(name: str, *arguments: object) -> str | None:
    """Logs the handler's exception, and returns its description."""
    try:
        result = _app().handler(name)(*arguments)
        if inspect.isawaitable(result):
            tasks.run(result)
    except BaseException as error:
        traceback.print_exception(error)
        return f"{type(error).__name__}: {error}".encode(errors="replace").decode()
    finally:
        sqlite.end_call()
    return None
