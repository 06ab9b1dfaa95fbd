"""The file system that holds the standard library and the dependencies."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

GUEST = Path(__file__).resolve().parent.parent / "guest"
PACKAGE = {
    "shop/__init__.py": "def fail():\n    raise ValueError('in the overlay')\n",
    "shop/data/price.txt": "5 €",
    "shop-1.2.dist-info/METADATA": "Name: shop\nVersion: 1.2\n",
}
SETUP = """
import sys
sys.path.insert(0, sys.argv[1])
from coracle_adapter.overlay import Overlay
overlay = Overlay()
overlay.add_tree(sys.argv[2], "/site-packages")
overlay.install()
sys.path.append("/site-packages")
"""


def run(code: str) -> str:
    """Uses a process of its own, because an overlay cannot be uninstalled."""
    with tempfile.TemporaryDirectory() as directory:
        for name, text in PACKAGE.items():
            Path(directory, name).parent.mkdir(exist_ok=True)
            Path(directory, name).write_text(text, "utf-8")
        command = [sys.executable, "-ISB", "-Xutf8", "-c", SETUP + code, str(GUEST), directory]
        return subprocess.run(command, capture_output=True, check=True, encoding="utf-8").stdout.strip()


class OverlayTest(unittest.TestCase):
    def test_package_reads_its_data(self) -> None:
        code = "import importlib.resources as r; print((r.files('shop') / 'data/../data/price.txt').read_text())"

        self.assertEqual(run(code), "5 €")

    def test_metadata_has_the_version(self) -> None:
        self.assertEqual(run("import importlib.metadata as m; print(m.version('shop'))"), "1.2")

    def test_walk_lists_files(self) -> None:
        code = "import os; print([files for _, _, files in os.walk('/site-packages/shop')])"

        self.assertEqual(run(code), "[['__init__.py'], ['price.txt']]")

    def test_traceback_has_the_source(self) -> None:
        code = "import shop, traceback\ntry: shop.fail()\nexcept ValueError: print(traceback.format_exc())"

        self.assertIn("raise ValueError('in the overlay')", run(code))

    def test_write_is_rejected(self) -> None:
        code = "try: open('/site-packages/shop/data/price.txt', 'w')\nexcept PermissionError as error: print(error)"

        self.assertIn("read-only file system", run(code))
