"""Database files that an app ships. Such a file is the first content of the replicated database that it names."""

import _sqlite3
import itertools
import os
import sys
from contextlib import closing

from .replicated import ReplicatedSession
from .session import LocalSession, Session
from .statement import quote

_MAGIC = b"SQLite format 3\0"
# The header's read and write versions are 2 in WAL mode, which the interpreter's SQLite lacks.
_VERSIONS = slice(18, 20)
_LEGACY_VERSIONS = b"\1\1"
_PARAMETERS_PER_INSERT = 2000


def is_database(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            return file.read(len(_MAGIC)) == _MAGIC
    except OSError:
        return False


def open_read_only(path: str) -> LocalSession:
    """Reads the whole file, which may be in WAL mode, or have no descriptor because it belongs to a dependency."""
    if os.path.isfile(f"{path}-wal") and os.path.getsize(f"{path}-wal"):
        raise _sqlite3.OperationalError(
            f"failed to open {path}: some of its rows are in {path}-wal; close the programs that use it, or run "
            "PRAGMA wal_checkpoint(TRUNCATE), and deploy again"
        )

    with open(path, "rb") as file:
        content = bytearray(file.read())
    content[_VERSIONS] = _LEGACY_VERSIONS
    session = LocalSession()
    session.native.deserialize(content)
    session.query("PRAGMA query_only = ON")
    return session


def copy_once(path: str, name: str) -> None:
    """Copies the file, if there is one, in one transaction. A database that has tables is never changed."""
    if not is_database(path):
        return

    with closing(ReplicatedSession(name)) as target:
        if _has_tables(target):
            return
        with closing(open_read_only(path)) as source:
            # Another instance may have been first.
            target.query("BEGIN IMMEDIATE")
            if not _has_tables(target):
                try:
                    _copy(source, target)
                except _sqlite3.Error as error:
                    raise _sqlite3.OperationalError(
                        f"failed to copy {path} to the replicated database: {error}; use `coracle sql import`"
                    ) from None
                target.query("COMMIT")
                print(f"sqlite3: copied {path} to the empty database {name!r}", file=sys.stderr)


def _has_tables(session: Session) -> bool:
    return bool(session.query("SELECT 1 FROM sqlite_master LIMIT 1").rows)


def _copy(source: LocalSession, target: Session) -> None:
    select = "SELECT type, name, sql FROM sqlite_master WHERE substr(name, 1, 7) != 'sqlite_' ORDER BY type != 'table'"
    # Triggers come after the rows, so that they do not fire.
    for kind, name, sql in source.query(select).rows:
        if sql.startswith("CREATE VIRTUAL"):
            raise _sqlite3.NotSupportedError(f"{name} is a virtual table")
        target.query(sql)
        if kind == "table":
            _copy_rows(source, target, name)

    if source.query("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'").rows:
        target.query("DELETE FROM sqlite_sequence")
        _copy_rows(source, target, "sqlite_sequence")
    target.query(f"PRAGMA user_version = {source.query('PRAGMA user_version').rows[0][0]}")


def _copy_rows(source: LocalSession, target: Session, table: str) -> None:
    columns = [quote(name) for (name,) in source.query("SELECT name FROM pragma_table_info(?)", [table]).rows]
    if source.query("SELECT 1 FROM pragma_table_list(?) WHERE NOT wr", [table]).rows:
        columns.insert(0, "_rowid_")

    cursor = source.native.execute(f"SELECT {', '.join(columns)} FROM {quote(table)}")
    placeholders = f"({', '.join('?' * len(columns))})"
    while rows := cursor.fetchmany(max(_PARAMETERS_PER_INSERT // len(columns), 1)):
        insert = f"INSERT INTO {quote(table)} ({', '.join(columns)}) VALUES {', '.join([placeholders] * len(rows))}"
        target.query(insert, list(itertools.chain.from_iterable(rows)))
