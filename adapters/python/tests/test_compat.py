"""The names and protocols that old packages need."""

import subprocess
import sys
import unittest
from pathlib import Path

GUEST = Path(__file__).resolve().parent.parent / "guest"
LEGACY_FINDER = """
class Finder:
    def find_module(self, name, path=None):
        return self if name == "moves" else None
    def load_module(self, name):
        return sys.modules.setdefault(name, type(sys)(name))
sys.meta_path.append(Finder())
"""


def run(code: str) -> str:
    """Uses a process of its own, because the changes cannot be undone."""
    setup = "import sys; from coracle_adapter import compat; compat.install()\n"
    command = [sys.executable, "-SB", "-c", setup + code]
    return subprocess.run(command, cwd=GUEST, capture_output=True, check=True, text=True).stdout.strip()


class CompatTest(unittest.TestCase):
    def test_finder_without_find_spec_is_upgraded(self) -> None:
        self.assertEqual(run(LEGACY_FINDER + "import moves; print(Finder().find_spec('moves', None).name)"), "moves")

    def test_removed_ast_classes_are_constants(self) -> None:
        code = "import ast; node = ast.Str('a'); print(isinstance(node, ast.Str), isinstance(node, ast.Num), node.s)"

        self.assertEqual(run(code), "True False a")

    def test_asyncio_wait_accepts_coroutines(self) -> None:
        wait = "asyncio.wait([asyncio.sleep(0, 1), asyncio.sleep(60)], return_when=asyncio.FIRST_COMPLETED)"

        self.assertEqual(run(f"import asyncio; print(asyncio.run({wait})[0].pop().result())"), "1")

    def test_preloading_does_not_touch_a_lazy_module(self) -> None:
        code = (
            "sys.path.append('../tests'); import fake_host, types; from coracle_adapter import preload\n"
            "sys.modules['lazy'] = type('Lazy', (types.ModuleType,), {'__dict__': property(print)})('lazy')\n"
            "print(preload._compile(types.SimpleNamespace(files={}), []))"
        )

        self.assertEqual(run(code), "None")

    def test_starting_a_server_returns(self) -> None:
        self.assertEqual(run("import uvicorn; print(uvicorn.run('main:app', port=80))"), "None")
