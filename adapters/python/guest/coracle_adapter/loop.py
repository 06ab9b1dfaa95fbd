"""An asyncio event loop on `wasi:io/poll`.

The guest has one thread. Work for an executor therefore runs between two iterations of the loop, and sees no running
loop, as in a thread of its own. If that work blocks on the loop, `block_until` runs further iterations for it.
"""

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from wit_world.imports import monotonic_clock
from wit_world.imports.poll import Pollable, poll

T = TypeVar("T")

_MAX_NANOSECONDS = 2**62


class DeadlockError(RuntimeError):
    """The guest waits for an event that nothing in this instance can cause."""

    def __init__(self) -> None:
        super().__init__(
            "failed to wait: no timer, I/O or other task is pending, and an instance has one thread and serves one "
            "request at a time"
        )


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs `coroutine` on the instance's loop. Other tasks pause when it ends, and continue in the next call."""
    asyncio.set_event_loop(_instance_loop)
    is_only_work = _instance_loop.is_idle()
    task = _instance_loop.create_task(coroutine)

    # Most tasks never suspend, and iterations of the loop would cost more than such a task.
    if is_only_work:
        _instance_loop.run_ready_callback()
        if task.done() and _instance_loop.is_idle():
            return task.result()

    try:
        return _instance_loop.run_until_complete(task)
    except DeadlockError:
        # The task's `finally` blocks release its streams and transactions.
        if task.cancel():
            _instance_loop.run_until_complete(asyncio.wait([task]))
        raise


async def wait(pollable: Pollable) -> None:
    """Returns when `pollable` is ready, or is passed to `release`."""
    future = asyncio.get_running_loop().create_future()
    _waiters[future] = pollable
    try:
        await future
    finally:
        _waiters.pop(future, None)


def release(pollable: Pollable) -> None:
    """Drops `pollable`, and wakes the tasks that wait for it."""
    for future, awaited in list(_waiters.items()):
        if awaited is pollable:
            _wake(future)
    pollable.__exit__(None, None, None)


def block(pollable: Pollable, timeout: float | None) -> None:
    """Blocks the whole instance until `pollable` is ready. Raises `TimeoutError` after `timeout` seconds."""
    if timeout is None:
        pollable.block()
    elif not _poll([pollable], timeout):
        raise TimeoutError("timed out")


def block_until(is_done: Callable[[], bool], timeout: float | None) -> bool:
    """Waits as one thread waits for another, and returns `is_done()`. Only a suspended loop can make progress."""
    if _suspended and (suspended := _suspended[-1]) and asyncio._get_running_loop() is None:
        suspended.resume_until(is_done, timeout)
    elif timeout is None:
        raise DeadlockError
    else:
        time.sleep(max(timeout, 0))
    return is_done()


@contextmanager
def outside_loop() -> Iterator[None]:
    """Hides the running loop and task, as another thread would. The loop cannot be resumed from inside a callback."""
    running = asyncio._get_running_loop()
    if running is None:
        yield
        return

    task = asyncio.current_task()
    if task is not None:
        asyncio._leave_task(running, task)
    asyncio._set_running_loop(None)
    _suspended.append(None)
    try:
        yield
    finally:
        _suspended.pop()
        asyncio._set_running_loop(running)
        if task is not None:
            asyncio._enter_task(running, task)


def nanoseconds(seconds: float) -> int:
    return int(min(max(seconds, 0) * 1e9, _MAX_NANOSECONDS))


class EventLoop(asyncio.BaseEventLoop):
    """The app's own calls of `asyncio.run` create further instances of this class."""

    _run_once: Callable[[], None]
    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]
    _thread_id: int | None
    _asyncgen_firstiter_hook: Callable[[Any], None]
    _asyncgen_finalizer_hook: Callable[[Any], None]

    def __init__(self) -> None:
        super().__init__()
        self._selector = self
        self._jobs: deque[tuple[asyncio.Future[Any], Callable[..., Any], tuple[Any, ...]]] = deque()

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> "asyncio.Future[T]":  # type: ignore[override]
        future = self.create_future()
        self._jobs.append((future, func, args))
        return future

    def is_idle(self) -> bool:
        """Returns whether an iteration would have nothing to run or to poll."""
        if self._ready or self._jobs or _waiters:
            return False
        return not self._scheduled or self._scheduled[0].when() > self.time()

    def run_ready_callback(self) -> None:
        """Runs the first callback in the state that `run_forever` sets up, but without an iteration."""
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)
        self._thread_id = threading.get_ident()
        asyncio._set_running_loop(self)
        try:
            self._ready.popleft()._run()
        finally:
            asyncio._set_running_loop(None)
            self._thread_id = None
            sys.set_asyncgen_hooks(*hooks)

    def resume_until(self, is_done: Callable[[], bool], timeout: float | None) -> None:
        timer = None if timeout is None else self.call_later(timeout, lambda: None)
        asyncio._set_running_loop(self)
        try:
            while not is_done() and (timer is None or self.time() < timer.when()):
                self._run_once()
        finally:
            asyncio._set_running_loop(None)
            if timer is not None:
                timer.cancel()

    def select(self, timeout: float | None) -> list["asyncio.Future[None]"]:
        """Returns the futures of the ready pollables. `BaseEventLoop` calls this on its selector."""
        if self._jobs:
            timeout = 0
        futures = [future for future in _waiters if future.get_loop() is self]
        if not futures and timeout is None:
            raise DeadlockError
        if not futures and timeout == 0:
            return []
        return [futures[index] for index in _poll([_waiters[future] for future in futures], timeout)]

    def _process_events(self, ready: list["asyncio.Future[None]"]) -> None:
        for future in ready:
            _wake(future)
        # `_run_once` has not yet counted its callbacks, so a job can enter it again.
        if self._jobs:
            self._run_job(*self._jobs.popleft())

    def _run_job(self, future: "asyncio.Future[Any]", func: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if future.cancelled():
            return

        _suspended.append(self)
        asyncio._set_running_loop(None)
        try:
            result = func(*args)
        except BaseException as error:
            if not future.cancelled():
                future.set_exception(error)
        else:
            if not future.cancelled():
                future.set_result(result)
        finally:
            asyncio._set_running_loop(self)
            _suspended.pop()

    def _make_socket_transport(self, *_args: object, **_kwargs: object) -> None:
        raise NotImplementedError("failed to connect: asyncio has no sockets in WebAssembly; for HTTP, use httpx")

    sock_connect = sock_accept = _start_serving = _make_socket_transport  # type: ignore[assignment]

    def _write_to_self(self) -> None:
        """`call_soon_threadsafe` has no other thread to wake."""


def _wake(future: "asyncio.Future[None]") -> None:
    _waiters.pop(future, None)
    if not future.done() and not future.get_loop().is_closed():
        future.set_result(None)


def _poll(pollables: list[Pollable], timeout: float | None) -> list[int]:
    if timeout is None:
        return poll(pollables)
    with monotonic_clock.subscribe_duration(nanoseconds(timeout)) as timer:
        ready = poll([*pollables, timer])
    return [index for index in ready if index < len(pollables)]


_waiters: dict["asyncio.Future[None]", Pollable] = {}
_suspended: list[EventLoop | None] = []
_instance_loop = EventLoop()
