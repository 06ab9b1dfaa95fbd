"""Supplies the parts of the standard library that CPython lacks on WASI, and that ordinary packages need."""

import sys

from . import hashes, local_time, system, terminal, threads, tls


def install() -> None:
    """Must run before anything imports `ssl` or `http.client`."""
    sys.modules["_ssl"] = tls
    hashes.install()
    local_time.install()
    system.install()
    terminal.install()
    threads.install()
