"""The translation of Django's SQL functions. An end-to-end test compares their results with Django's own."""

import sqlite3
import tempfile
import unittest
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import fake_host

from coracle_adapter.sqlite import django_functions
from coracle_adapter.sqlite.connection import connect


class DjangoFunctionsTest(unittest.TestCase):
    def setUp(self) -> None:
        fake_host.Connection.directory = self.enterContext(tempfile.TemporaryDirectory())
        self.db = self.connect(*django_functions.MACROS, "regexp")

    def connect(self, *functions: str) -> Any:
        db = connect("default")
        self.addCleanup(db.close)
        for name in functions:
            db.create_function(name, -1, print)
        return db

    def select(self, sql: str, *parameters: object) -> Any:
        return self.db.execute(f"SELECT {sql}", parameters).fetchone()

    def test_local_time_matches_zoneinfo(self) -> None:
        moments = [datetime(1800, 1, 1) + timedelta(days=days, hours=days) for days in range(0, 105_000, 97)]
        moments += [datetime(2026, 10, 25, 1) + timedelta(seconds=seconds) for seconds in (-1, 0)]
        self.db.execute("CREATE TABLE t (at)")
        self.db.executemany("INSERT INTO t VALUES (?)", [[str(moment)] for moment in moments])

        for zone in ("Europe/Berlin", "Australia/Lord_Howe", "Africa/Casablanca", "Asia/Kolkata", "Etc/GMT+3"):
            with self.subTest(zone):
                rows = self.db.execute("SELECT django_datetime_trunc('second', at, ?, 'UTC') FROM t", [zone])

                local = [moment.replace(tzinfo=UTC).astimezone(ZoneInfo(zone)) for moment in moments]
                self.assertEqual([text for (text,) in rows], [str(moment.replace(tzinfo=None)) for moment in local])

    def test_parameters_keep_their_values_in_nested_calls(self) -> None:
        sql = "?, django_date_extract(?, django_format_dtdelta('+', ?, ?)) >= 1.5e+0, ?2, 'BITXOR(?, 1)', BITXOR(?, 3)"

        row = self.select(sql, "first", "month", "2026-01-31 23:59:59.999999", 1, 5)

        self.assertEqual(row, ("first", 1, "month", "BITXOR(?, 1)", 6))

    def test_function_without_a_translation_is_an_error(self) -> None:
        for sql in (
            "RAND(), 'a' REGEXP 'b'",
            "RAND(1)",
            "django_datetime_cast_date('2026-01-01 00:00:00', 'UTC', 'Asia/Tokyo')",
        ):
            with self.subTest(sql), self.assertRaisesRegex(sqlite3.NotSupportedError, "cannot call Python code"):
                self.select(sql)

    def test_function_of_another_library_is_not_translated(self) -> None:
        with self.assertRaisesRegex(sqlite3.NotSupportedError, "uses RAND"):
            self.connect("RAND").execute("SELECT RAND()")
