"""Makes `sqlite3` use the replicated database.

The module keeps its exceptions, constants and registries of adapters and converters, and gets new classes. They run
statements in a session: on the host, or in the interpreter's own SQLite for `:memory:` and read-only files.
"""

from collections.abc import Sequence
from typing import Any

from .. import hooks
from . import files
from .connection import Connection, connect
from .cursor import Cursor, Row
from .replicated import end_call, release_idle

__all__ = ["end_call", "install", "release_idle"]


def install() -> None:
    Sequence.register(Row)
    files.install()
    hooks.after_import("sqlite3.dbapi2", _patch)
    hooks.after_import("sqlite3", _patch)


def _patch(module: Any) -> None:
    vars(module).update(connect=connect, Connection=Connection, Cursor=Cursor, Row=Row)
