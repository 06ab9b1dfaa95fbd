"""Compares the splitting of scripts with the host's."""

import json
import unittest
from pathlib import Path

import fake_host  # noqa: F401

from coracle_adapter.sqlite.statement import split

SCRIPTS = Path(__file__).parents[3] / "src/wasm/sqlite-client/testdata/statements.json"


class SplitTest(unittest.TestCase):
    def test_scripts_are_split_as_the_host_splits_them(self) -> None:
        for statements in json.loads(SCRIPTS.read_text(encoding="utf-8")):
            with self.subTest(statements):
                found = [statement.sql for statement in split(";".join(statements))]
                self.assertEqual(found, [sql.removeprefix("\ufeff") for sql in statements])
