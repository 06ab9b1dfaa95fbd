"""Supplies the parts of the standard library that CPython lacks on WASI, and that ordinary packages need."""

import sys

from . import hashes, system, terminal, threads, tls


def install() -> None:
    """Must run before anything imports `ssl` or `http.client`."""
    sys.modules["_ssl"] = tls
    hashes.install()
    system.install()
    terminal.install()
    threads.install()
