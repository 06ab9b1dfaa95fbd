"""The event loop, and the body streams that wait on it."""

import asyncio
import gc
import unittest
from typing import Any

import fake_host

from coracle_adapter import loop, streams


def body(*chunks: bytes | fake_host.Err) -> Any:
    return fake_host.Body(*chunks)


class LoopTest(unittest.TestCase):
    def tearDown(self) -> None:
        self.assertEqual(fake_host.Resource.live, [])

    def test_timers_fire_in_order_of_their_deadlines(self) -> None:
        async def main() -> list[float]:
            return [await task for task in asyncio.as_completed([asyncio.sleep(t, t) for t in (0.05, 0.001)])]

        self.assertEqual(loop.run(main()), [0.001, 0.05])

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
