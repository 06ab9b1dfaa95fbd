"""Compares the replicated `sqlite3` with CPython's, and tests the rules for requests and files."""

import asyncio
import contextlib
import io
import os
import sqlite3
import tempfile
import unittest
from collections.abc import Callable
from typing import Any
from unittest import mock

import fake_host

from coracle_adapter import loop, sqlite
from coracle_adapter.sqlite import files
from coracle_adapter.sqlite.connection import connect
from coracle_adapter.sqlite.cursor import Row

SCHEMA = """
    CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, v UNIQUE, p point(2) DEFAULT '1;2'); -- a comment;
    CREATE TABLE child (id REFERENCES t ON DELETE CASCADE);
    CREATE VIEW everything AS SELECT * FROM t;
    CREATE TRIGGER veto BEFORE INSERT ON t WHEN new.v = 'veto' BEGIN SELECT RAISE(ABORT, 'it''s vetoed'); END;
    INSERT INTO t (v) VALUES ('a;b');
    INSERT INTO child VALUES (1)
"""

Step = str | tuple[str, Any] | Callable[[Any], object]


def fail_in_block(db: Any) -> None:
    with db:
        db.execute("INSERT INTO t (v) VALUES ('undone')")
        raise KeyError


def read_in_parts(db: Any) -> object:
    cursor = db.execute("VALUES (1), (2), (3), (4)")
    return [tuple(row) for row in (cursor.fetchone(), *cursor.fetchmany(), *cursor.fetchmany(5))], cursor.fetchone()


def inspect_row(db: Any) -> object:
    row, same = (db.execute("SELECT id, v AS Name FROM t").fetchone() for _ in range(2))
    return dict(row), row["NAME"], row[-1], row[:1], len(row), row == same, row == tuple(row)


INSERT = "INSERT INTO t (v) VALUES (?)"
SCENARIOS: dict[str, list[Step]] = {
    "values": [("SELECT ?", [value]) for value in (None, True, -(2**63), 2**63, 0.5, "é\0", "\ud800", b"", object())],
    "parameters": [
        ("SELECT :a AS w, ':c' AS x, :b AS y, :a AS z -- :d", {"b": 2, "a": 1}),
        ("SELECT :a", {}),
        ("SELECT ?2, ?1, ?", [1, 2, 3]),
        ("SELECT ?", []),
        ("SELECT ?", {"a": 1}),
        ("SELECT ?", 1),
        ("SELECT ?", [bytearray(b"x")]),
    ],
    "statements": ["", " -- nothing", "SELECT 1; -- end", "SELECT 1; SELECT 2", "SELEC", "SELECT * FROM missing"],
    "counts": [
        (INSERT, [1]),
        lambda db: db.executemany(INSERT, iter([[2], [3]])).rowcount,
        "/* all */ update t SET p = NULL",
        "INSERT OR IGNORE INTO t (v) VALUES (1)",
        "DELETE FROM t WHERE id > 2 RETURNING id",
        lambda db: db.commit(),
        "WITH x(v) AS (SELECT 9) INSERT INTO t (v) SELECT v FROM x",
        lambda db: db.executemany("SELECT ?", [[1]]),
    ],
    "constraints": [
        (INSERT, ["a;b"]),
        (INSERT, ["veto"]),
        "INSERT INTO t (id) VALUES ('text')",
        "INSERT OR ROLLBACK INTO t (id) VALUES (1)",
    ],
    "foreign keys": [
        "DELETE FROM t",
        "SELECT * FROM child",
        lambda db: db.rollback(),
        "PRAGMA foreign_keys = ON",
        lambda db: sqlite.end_call(),
        "DELETE FROM t",
        "SELECT * FROM child",
    ],
    "transactions": [
        fail_in_block,
        "CREATE TABLE u (a)",
        (INSERT, [1]),
        "BEGIN",
        lambda db: db.executescript("SELECT 1").rowcount,
        "COMMIT",
        (INSERT, [2]),
        lambda db: setattr(db, "isolation_level", None),
        (INSERT, [3]),
        "SELECT v FROM t",
    ],
    "savepoints": ["SAVEPOINT a", "SAVEPOINT b", (INSERT, [1]), "ROLLBACK TO b", "RELEASE b", "RELEASE a", "END"],
    "converters": [
        ("SELECT p AS alias, p || '', v FROM everything WHERE id = ?", [1]),
        'SELECT 5 AS "n [point]", NULL AS "[point]"',
        "ALTER TABLE t ADD COLUMN q POINT DEFAULT 3",
        "WITH x AS (SELECT * FROM t) SELECT * FROM x",
    ],
    "temporary tables": ["CREATE TEMP TABLE x AS SELECT 1", lambda db: sqlite.end_call(), "SELECT * FROM x"],
    "cursors": [read_in_parts, inspect_row, lambda db: db.execute("SELECT 1").fetchone()["missing"]],
    "text factory": [lambda db: setattr(db, "text_factory", bytes), "SELECT v FROM t"],
    "dump": [lambda db: setattr(db, "row_factory", None), lambda db: list(db.iterdump())],
}


def observe(db: Any, step: Step) -> object:
    try:
        if callable(step):
            return step(db), db.in_transaction
        cursor = db.execute(*((step,) if isinstance(step, str) else step))
        rows = [tuple(row) for row in cursor]
        return rows, cursor.description, cursor.rowcount, cursor.lastrowid, db.in_transaction
    except Exception as error:
        return type(error), db.in_transaction


class SqliteTest(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = fake_host.Connection.directory = self.enterContext(tempfile.TemporaryDirectory())
        self.path = f"{self.directory}/app.db"
        self.log = self.enterContext(contextlib.redirect_stderr(io.StringIO()))
        self.enterContext(mock.patch.object(files, "_default_path", None))
        self.enterContext(mock.patch.dict(sqlite3.converters, POINT=lambda data: ("point", data)))

    def connect(self, path: str | None = None, **options: Any) -> Any:
        return self.enterContext(contextlib.closing(connect(path or self.path, **options)))

    def create(self, **options: Any) -> Any:
        return self.connect(**options).executescript(SCHEMA).connection

    def ship(self) -> None:
        with contextlib.closing(sqlite3.connect(self.path)) as db:
            db.executescript(f"PRAGMA journal_mode = WAL; {SCHEMA}; UPDATE sqlite_sequence SET seq = 7")

    def test_behaviour_matches_cpython(self) -> None:
        detect_types = sqlite3.PARSE_DECLTYPES | sqlite3.PARSE_COLNAMES
        for index, (name, steps) in enumerate(SCENARIOS.items()):
            for path in (f"{index}.coracle", ":memory:"):
                with contextlib.closing(sqlite3.connect(":memory:", detect_types=detect_types)) as expected:
                    actual = self.connect(path, detect_types=detect_types)
                    for db, row_factory in ((expected, sqlite3.Row), (actual, Row)):
                        db.executescript(SCHEMA)
                        db.row_factory = row_factory
                    for step in steps:
                        with self.subTest(name, path=path, step=step):
                            self.assertEqual(observe(actual, step), observe(expected, step))

    def test_converters_apply_to_returned_columns(self) -> None:
        db = self.create(detect_types=sqlite3.PARSE_DECLTYPES)
        self.assertEqual(db.execute(f"{INSERT} RETURNING p", [1]).fetchall(), [(("point", b"1;2"),)])

    def test_uncommitted_write_is_rolled_back_and_reported(self) -> None:
        db = self.create()
        db.execute(INSERT, [1])
        sqlite.end_call()

        self.assertEqual(fake_host.Resource.live, [])
        self.assertIn(INSERT, self.log.getvalue())
        self.assertRaises(sqlite3.OperationalError, db.commit)
        self.assertEqual(db.execute("SELECT count(*) FROM t").fetchone(), (1,))

    def test_transaction_without_writes_ends_silently(self) -> None:
        db = self.create(autocommit=False)
        db.commit()
        db.execute("SELECT * FROM t")
        sqlite.end_call()
        db.commit()
        self.assertEqual(self.log.getvalue(), "")

    def test_streaming_releases_only_connections_without_a_transaction(self) -> None:
        self.create()
        self.connect().execute(INSERT, [1])
        sqlite.release_idle()
        self.assertEqual(len(fake_host.Resource.live), 1)

    def test_writer_waits_for_the_commit_of_another_task(self) -> None:
        first, second = self.create(), self.connect()

        async def main() -> None:
            first.execute(INSERT, [1])
            asyncio.get_running_loop().call_later(0.001, first.commit)
            await asyncio.to_thread(second.execute, INSERT, [2])

        loop.run(main())
        self.assertEqual(second.execute("SELECT count(*) FROM t").fetchone(), (3,))

    def test_python_function_fails_only_where_it_is_used(self) -> None:
        db = self.create()
        for name in ("double", "lower"):
            db.create_function(name, 1, str)
            self.assertRaises(sqlite3.NotSupportedError, db.execute, f"SELECT {name}(v) FROM t")

    def test_second_file_name_is_rejected(self) -> None:
        self.create()
        self.assertEqual(self.connect("default").execute("SELECT count(*) FROM t").fetchone(), (1,))
        self.assertRaisesRegex(sqlite3.OperationalError, "other.coracle", self.connect, "other.db")

    def test_shipped_file_seeds_only_an_empty_database(self) -> None:
        self.ship()
        with self.connect() as db:
            self.assertEqual(db.execute(INSERT, [1]).lastrowid, 8)

        files._default_path = None
        self.assertEqual(self.connect().execute("SELECT v FROM everything ORDER BY id").fetchall(), [("a;b",), (1,)])

    def test_read_only_file_is_opened_as_shipped(self) -> None:
        self.ship()
        db = self.connect(f"file:{self.path}?mode=ro", uri=True)
        self.assertEqual(db.execute("SELECT v FROM t").fetchall(), [("a;b",)])
        self.assertRaises(sqlite3.OperationalError, db.execute, INSERT, [1])
        self.assertEqual(fake_host.Resource.live, [])

    def test_file_exists_in_a_new_instance_once_the_database_has_tables(self) -> None:
        self.enterContext(mock.patch.object(os, "stat", os.stat))
        files.install()
        self.assertFalse(os.path.exists(self.path))

        self.create()
        files._default_path = None
        self.assertTrue(os.path.isfile(self.path))
        self.assertFalse(os.path.exists(f"{self.directory}/notes.txt"))

    def test_missing_table_has_a_note_on_the_release_command(self) -> None:
        db = connect("default")
        self.addCleanup(db.close)

        with self.assertRaisesRegex(sqlite3.OperationalError, "^no such table: absent$") as caught:
            db.execute("SELECT * FROM absent")

        self.assertIn("release_command", caught.exception.__notes__[0])
