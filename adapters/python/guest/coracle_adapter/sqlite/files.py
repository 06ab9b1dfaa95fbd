"""Maps the file names that an app opens to databases."""

import _sqlite3
import os
import stat
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from . import seed
from .replicated import ReplicatedSession
from .session import LocalSession, Session
from .statement import parse

_DEFAULT = "default"
_NAMED_SUFFIX = ".coracle"
_USUAL_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3")

# The file that stands for the default database in this instance.
_default_path: str | None = None


def install() -> None:
    """Makes the database's file seem to exist, or `if not exists(path): init_db()` would run in each instance."""
    real_stat = os.stat

    def stat_or_database(path: Any, **options: Any) -> os.stat_result:
        try:
            return real_stat(path, **options)
        except FileNotFoundError:
            if options.get("dir_fd") is not None or not (size := _database_size(os.fsdecode(path))):
                raise
        return os.stat_result((stat.S_IFREG | 0o644, 0, 0, 1, 0, 0, size, 0, 0, 0))

    vars(os)["stat"] = stat_or_database


def open_session(database: str, uri: bool, timeout: float) -> Session:
    path = database
    options: dict[str, list[str]] = {}
    if uri and database.startswith("file:"):
        parts = urlsplit(database)
        path = unquote(parts.path)
        options = parse_qs(parts.query)

    if path in ("", ":memory:") or options.get("mode") == ["memory"]:
        if options.get("cache") == ["shared"]:
            raise _sqlite3.NotSupportedError("failed to open the database: connections cannot share one in memory")
        return LocalSession()

    path = path if path == _DEFAULT else os.path.abspath(path)
    is_read_only = options.get("mode") == ["ro"] or options.get("immutable") == ["1"]
    if is_read_only and path != _default_path and seed.is_database(path):
        return seed.open_read_only(path)

    session = ReplicatedSession(_claim(path), timeout)
    if is_read_only:
        session.execute(parse("PRAGMA query_only = ON"))
    return session


def _claim(path: str) -> str:
    global _default_path
    if path == _DEFAULT:
        return _DEFAULT
    if path.endswith(_NAMED_SUFFIX):
        name = os.path.basename(path).removesuffix(_NAMED_SUFFIX)
        seed.copy_once(path, name)
        return name

    if _default_path is None:
        seed.copy_once(path, _DEFAULT)
        _default_path = path
    elif path != _default_path:
        stem = os.path.splitext(os.path.basename(path))[0]
        raise _sqlite3.OperationalError(
            f"failed to open {path}: {_default_path} already stands for the app's database; name the file "
            f"{stem}{_NAMED_SUFFIX} for a second replicated database, or open 'file:{path}?mode=ro' with uri=True"
        )
    return _DEFAULT


def _database_size(path: str) -> int:
    """Returns 0 unless `path` stands for a database with tables, or will when it is opened."""
    if path.endswith(_NAMED_SUFFIX):
        name = os.path.basename(path).removesuffix(_NAMED_SUFFIX)
    elif os.path.abspath(path) == _default_path if _default_path else path.endswith(_USUAL_SUFFIXES):
        name = _DEFAULT
    else:
        return 0

    session = ReplicatedSession(name)
    try:
        if not session.schema():
            return 0
        size: int = session.query("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").rows[0][0]
        return size
    except _sqlite3.Error as error:
        # `os.path.exists` would take an OSError to mean that there is no database.
        raise _sqlite3.OperationalError(f"failed to check whether {path} exists: {error}") from None
    finally:
        session.close()
