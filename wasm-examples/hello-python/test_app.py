"""Run with `python -m unittest`, after `pip install -r requirements.txt`."""

import unittest

from app import app


class HelloTest(unittest.TestCase):
    def test_greets_by_name(self) -> None:
        response = app.test_client().get("/?name=test")

        self.assertEqual(response.text, "Hello from Python, test\n")
