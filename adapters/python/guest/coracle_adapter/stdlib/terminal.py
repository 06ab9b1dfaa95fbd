"""The standard streams of a task, and `getpass` without `termios`."""

import contextlib
import getpass
import io
import os
import sys
from typing import TextIO

# The runtime's terminal stops its echo in ECMA-48's send/receive mode.
_ECHO_OFF = b"\x1b[12h"
_ECHO_ON = b"\x1b[12l"


def install() -> None:
    vars(getpass).update(getpass=_getpass)


def buffer_output() -> None:
    """The host can take a part of a write, and only a buffered stream sends the rest."""
    for name, descriptor, errors in (("stdout", 1, "strict"), ("stderr", 2, "backslashreplace")):
        buffer = io.BufferedWriter(io.FileIO(descriptor, "w", closefd=False))
        stream = io.TextIOWrapper(buffer, "utf-8", errors, line_buffering=True)
        vars(sys).update({name: stream, f"__{name}__": stream})


def flush_output() -> None:
    """A program may have replaced or closed a stream."""
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        if stream is not None:
            with contextlib.suppress(AttributeError, ValueError):
                stream.flush()


def _getpass(prompt: str = "Password: ", stream: TextIO | None = None, **_options: object) -> str:
    stream = stream or sys.stderr
    _set_mode(_ECHO_OFF)
    try:
        print(prompt, end="", file=stream, flush=True)
        line: str = sys.stdin.readline()
    finally:
        _set_mode(_ECHO_ON)
    print(file=stream, flush=True)

    if not line:
        raise EOFError
    return line.removesuffix("\n")


def _set_mode(sequence: bytes) -> None:
    """The terminal recognizes a sequence only as a whole write."""
    if os.isatty(0):
        os.write(2, sequence)
