"""Assertions, and a report that lets a run continue after a failed check."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

T = TypeVar("T")

# Generous, because an emulated CPU is many times slower than the host's.
WAIT_TIMEOUT = 240
WAIT_INTERVAL = 1


class Failure(Exception):
    """A failed assertion or command. Outside of `Report.check`, it ends the scenario."""


class Report:
    def __init__(self) -> None:
        self.failed: list[str] = []
        self.started = time.monotonic()

    def log(self, message: str) -> None:
        print(f"{time.monotonic() - self.started:5.0f} s  {message}", flush=True)

    def fail(self, name: str, error: Exception) -> None:
        self.failed.append(name)
        self.log(f"FAILED  {name}: {error}")

    @contextmanager
    def check(self, name: str) -> Iterator[None]:
        try:
            yield
        except Failure as error:
            self.fail(name, error)
        else:
            self.log(f"ok      {name}")


def expect(condition: bool, message: str) -> None:
    if not condition:
        raise Failure(message)


def expect_equal(actual: T, expected: T) -> None:
    expect(actual == expected, f"expected {expected!r}, got {actual!r}")


def expect_in(part: str, text: str) -> None:
    expect(part in text, f"expected {part!r} in {text!r}")


def eventually(attempt: Callable[[], T]) -> T:
    """Repeats `attempt` until it raises no Failure, or raises its last one at the deadline."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    while True:
        try:
            return attempt()
        except Failure:
            if time.monotonic() > deadline:
                raise
        time.sleep(WAIT_INTERVAL)
