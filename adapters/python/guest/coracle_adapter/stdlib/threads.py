"""Runs the work of thread pools and timers in the only thread."""

import _thread
import asyncio
import contextlib
import contextvars
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from importlib import import_module
from typing import Any, NoReturn, TypeVar

from .. import hooks, loop

T = TypeVar("T")


def install() -> None:
    for owner, name, replacement in (
        (threading.Thread, "start", _start),
        (threading, "Timer", Timer),
        (threading.Condition, "wait", _wait),
        (ThreadPoolExecutor, "submit", _submit),
        (asyncio, "new_event_loop", loop.EventLoop),
        (asyncio.events, "new_event_loop", loop.EventLoop),
    ):
        setattr(owner, name, replacement)
    hooks.after_import("anyio.to_thread", _patch_anyio)
    hooks.after_import("aiosqlite.core", _patch_aiosqlite)


class Timer(threading.Timer):
    """Fires in `fire_due_timers` or `join`, because no code runs between two calls."""

    # The wall clock's time, because a dependency can start a timer at build time.
    _deadline: float | None = None
    _is_firing = False

    def start(self) -> None:
        # A subclass with its own `run` is an ordinary thread, and usually loops for ever.
        if type(self).run is not Timer.run:
            _start(self)
        if self._deadline is not None:
            raise RuntimeError("threads can only be started once")
        self._deadline = time.time() + self.interval
        _timers[self] = self._deadline

    def cancel(self) -> None:
        super().cancel()
        _timers.pop(self, None)

    def is_alive(self) -> bool:
        return self in _timers or self._is_firing

    def join(self, timeout: float | None = None) -> None:
        if self._deadline is None:
            raise RuntimeError("cannot join thread before it is started")
        if self._is_firing:
            raise RuntimeError("cannot join current thread")

        remaining = max(self._deadline - time.time(), 0)
        if timeout is not None and timeout < remaining:
            self.finished.wait(timeout)
        else:
            self.finished.wait(remaining)
            self._fire()

    def _fire(self) -> None:
        """As in a thread, the function has a context of its own, and its exception is only logged."""
        if _timers.pop(self, None) is None or self.finished.is_set():
            return

        self._is_firing = True
        try:
            with loop.outside_loop():
                contextvars.Context().run(self.function, *self.args, **self.kwargs)
        except SystemExit:
            pass
        except Exception:
            traceback.print_exc()
        finally:
            self._is_firing = False
            self.finished.set()


# The pending timers and their deadlines.
_timers: dict[Timer, float] = {}


def fire_due_timers() -> None:
    """The timers that these start wait for the next call."""
    for timer, deadline in sorted(_timers.items(), key=lambda item: item[1]):
        if deadline <= time.time():
            timer._fire()


def _start(thread: threading.Thread) -> NoReturn:
    raise RuntimeError(
        f"failed to start thread {thread.name!r}: WebAssembly has no threads; use a cron or message handler for "
        "background work, or run the app as a Linux container"
    )


def _wait(condition: Any, timeout: float | None = None) -> bool:
    """Events, queues, semaphores and futures all wait here, where the original would block for ever."""
    if not condition._is_owned():
        raise RuntimeError("cannot wait on un-acquired lock")

    waiter = _thread.allocate_lock()
    waiter.acquire()
    condition._waiters.append(waiter)
    state = condition._release_save()
    try:
        return loop.block_until(lambda: not waiter.locked(), timeout)
    finally:
        condition._acquire_restore(state)
        with contextlib.suppress(ValueError):
            condition._waiters.remove(waiter)


def _submit(executor: Any, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> "Future[T]":
    if executor._shutdown:
        raise RuntimeError("cannot schedule new futures after shutdown")

    future: Future[T] = Future()
    with loop.outside_loop():
        try:
            if "_worker_context" not in vars(executor):
                executor._worker_context = executor._create_worker_context()
                executor._worker_context.initialize()
            future.set_result(function(*args, **kwargs))
        except BaseException as error:
            future.set_exception(error)
    return future


def _patch_anyio(module: Any) -> None:
    anyio = import_module("anyio")

    async def run_sync(function: Callable[..., T], *args: Any, **_options: Any) -> T:
        """The options limit and abandon threads, and so do not apply."""
        await asyncio.sleep(0)
        running = asyncio.get_running_loop()
        with anyio.CancelScope(shield=True):
            future = running.run_in_executor(None, contextvars.copy_context().run, work, running, function, args)
            result = await future
        return result

    def work(running: asyncio.AbstractEventLoop, function: Callable[..., T], args: tuple[Any, ...]) -> T:
        """Sets the thread-local state through which `anyio.from_thread` finds the loop. Workers can nest."""
        state = vars(anyio._core._eventloop.threadlocals)
        outer = dict(state)
        try:
            state.update(loop=running, current_cancel_scope=None)
            backend = getattr(anyio._backends._asyncio, "AsyncIOBackend", None)
            claim = anyio._core._eventloop.claim_worker_thread
            with claim(backend, running) if backend else claim("asyncio"):
                return function(*args)
        finally:
            state.clear()
            state.update(outer)

    module.run_sync = run_sync


def _patch_aiosqlite(module: Any) -> None:
    async def connect(connection: Any) -> Any:
        if connection._connection is None:
            connection._connection = connection._connector()
        return connection

    async def execute(connection: Any, function: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        return await asyncio.to_thread(function, *args, **kwargs)

    async def close(connection: Any) -> None:
        if connection._connection is not None:
            connection._connection.close()
            connection._connection = None

    module.Connection.__await__ = lambda connection: connect(connection).__await__()
    module.Connection._execute = execute
    module.Connection.close = close
