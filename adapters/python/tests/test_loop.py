"""The event loop, and the body streams that wait on it."""

import asyncio
import contextlib
import gc
import io
import time
import unittest
from typing import Any
from unittest import mock

import fake_host

from coracle_adapter import loop, streams
from coracle_adapter.stdlib.threads import Timer, fire_due_timers


def body(*chunks: bytes | fake_host.Err) -> Any:
    return fake_host.Body(*chunks)


class LoopTest(unittest.TestCase):
    def tearDown(self) -> None:
        self.assertEqual(fake_host.Resource.live, [])

    def test_timers_fire_in_order_of_their_deadlines(self) -> None:
        async def main() -> list[float]:
            return [await task for task in asyncio.as_completed([asyncio.sleep(t, t) for t in (0.05, 0.001)])]

        self.assertEqual(loop.run(main()), [0.001, 0.05])

    def test_task_that_never_suspends_sees_its_loop_without_an_iteration(self) -> None:
        async def main() -> bool:
            return asyncio.current_task() is not None and asyncio.get_running_loop().is_running()

        loop.run(asyncio.sleep(0))
        with mock.patch.object(loop.EventLoop, "_run_once", side_effect=AssertionError):
            self.assertTrue(loop.run(main()))

    def test_callbacks_run_although_no_task_suspends(self) -> None:
        fired: list[str] = []

        async def schedule() -> None:
            asyncio.get_running_loop().call_soon(fired.append, "soon")

        async def schedule_timer() -> None:
            asyncio.get_running_loop().call_later(0.01, fired.append, "later")

        async def do_nothing() -> None:
            pass

        loop.run(schedule())
        self.assertEqual(fired, ["soon"])

        loop.run(schedule_timer())
        time.sleep(0.02)
        loop.run(do_nothing())
        self.assertEqual(fired, ["soon", "later"])

    def test_waiting_for_nothing_fails_after_cleanup(self) -> None:
        cleaned = []

        async def main() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                cleaned.append(True)

        self.assertRaises(loop.DeadlockError, loop.run, main())
        self.assertEqual(cleaned, [True])

    def test_executor_sees_no_loop_and_can_wait_for_it(self) -> None:
        def work(running: asyncio.AbstractEventLoop) -> str:
            self.assertRaises(RuntimeError, asyncio.get_running_loop)
            future = asyncio.run_coroutine_threadsafe(asyncio.sleep(0.001, "done"), running)
            self.assertTrue(loop.block_until(future.done, None))
            return future.result()

        async def main() -> list[str]:
            return await asyncio.gather(*[asyncio.to_thread(work, asyncio.get_running_loop()) for _ in range(2)])

        self.assertEqual(loop.run(main()), ["done", "done"])

    def test_task_can_run_another_loop_as_if_in_a_thread(self) -> None:
        async def main() -> int:
            with loop.outside_loop(), asyncio.Runner(loop_factory=loop.EventLoop) as runner:
                result = runner.run(asyncio.sleep(0, 7))
            return await asyncio.sleep(0, result)

        self.assertEqual(loop.run(main()), 7)

    def test_cancelled_read_loses_no_data(self) -> None:
        async def main() -> list[bytes]:
            incoming = body()
            reader = streams.BodyReader(incoming)
            with self.assertRaises(TimeoutError):
                await asyncio.wait_for(reader.aread(), 0.001)
            incoming.chunks += [b"late", fake_host.END_OF_STREAM]
            return [await reader.aread(), await reader.aread()]

        self.assertEqual(loop.run(main()), [b"late", b""])

    def test_closing_a_body_fails_the_task_that_reads_it(self) -> None:
        async def main() -> None:
            reader = streams.BodyReader(body())
            asyncio.get_running_loop().call_soon(reader.close)
            await reader.aread()

        self.assertRaises(streams.BodyError, loop.run, main())

    def test_garbage_collector_drops_children_first(self) -> None:
        reader: Any = streams.BodyReader(body(), timeout=0)
        self.assertRaises(TimeoutError, reader.read)
        reader.cycle = reader
        del reader
        gc.collect()

    def test_only_finish_completes_a_body(self) -> None:
        for end, is_finished in ((streams.BodyWriter.finish, True), (streams.BodyWriter.close, False)):
            outgoing = body()
            writer = streams.BodyWriter(outgoing)
            writer.write(b"0123456789")
            end(writer)
            self.assertEqual((outgoing.written, outgoing.is_finished), (b"0123456789", is_finished))


class TimerTest(unittest.TestCase):
    def setUp(self) -> None:
        self.fired: list[float] = []

    def start(self, interval: float) -> Timer:
        timer = Timer(interval, self.fired.append, [interval])
        self.addCleanup(timer.cancel)
        timer.start()
        return timer

    def test_only_due_timers_fire_and_only_once(self) -> None:
        timers = [self.start(0), self.start(60)]
        self.assertEqual(self.fired, [])

        fire_due_timers()
        fire_due_timers()

        self.assertEqual((self.fired, [timer.is_alive() for timer in timers]), ([0], [False, True]))

    def test_cancelled_timer_does_not_fire(self) -> None:
        timer = self.start(0)
        timer.cancel()
        timer.join()
        fire_due_timers()

        self.assertEqual((self.fired, timer.is_alive()), ([], False))

    def test_join_fires_a_timer_that_is_due_within_the_timeout(self) -> None:
        self.start(60).join(0.001)
        self.start(0.001).join()

        self.assertEqual(self.fired, [0.001])

    def test_timer_that_a_timer_starts_waits_for_the_next_call(self) -> None:
        Timer(0, self.start, [0]).start()

        for expected in ([], [0]):
            fire_due_timers()
            self.assertEqual(self.fired, expected)

    def test_exception_is_only_logged(self) -> None:
        Timer(0, int, ["x"]).start()
        with contextlib.redirect_stderr(io.StringIO()) as log:
            fire_due_timers()

        self.assertIn("ValueError", log.getvalue())

    def test_subclass_with_its_own_run_is_rejected(self) -> None:
        repeating = type("Repeating", (Timer,), {"run": print})

        self.assertRaisesRegex(RuntimeError, "no threads", repeating(0, print).start)
