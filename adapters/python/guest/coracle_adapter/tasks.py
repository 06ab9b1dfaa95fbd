"""Completes the tasks that a call leaves behind, because no code runs between two calls."""

import asyncio
import sys
from collections.abc import Awaitable

from . import loop

DRAIN_SECONDS = 30


def run(awaitable: Awaitable[object]) -> None:
    """Runs `awaitable`, and then the tasks that it has created, for up to `DRAIN_SECONDS`."""
    loop.run(_drain_after(awaitable))


async def _drain_after(awaitable: Awaitable[object]) -> None:
    earlier = asyncio.all_tasks()
    try:
        await awaitable
    finally:
        deadline = None
        while pending := asyncio.all_tasks() - earlier:
            now = asyncio.get_running_loop().time()
            deadline = deadline or now + DRAIN_SECONDS
            timeout = deadline - now
            if timeout <= 0:
                print(f"failed to complete tasks within {DRAIN_SECONDS} s; pausing {pending}", file=sys.stderr)
                break
            await asyncio.wait(pending, timeout=timeout)
