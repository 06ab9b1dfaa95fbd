"""The selection and the caching of Rust extensions, with a stand-in for cargo."""

import contextlib
import io
import os
import tarfile
from pathlib import Path
from unittest import mock

from test_analysis import ProjectTest

from builder import cargo, compatibility, extensions, sdist
from builder.cache import Cache
from builder.errors import BuildError, CompilationError
from builder.installer import rust_extension
from builder.packages import Installed, RustExtension
from builder.tools import Tools

MODULE = "bcrypt._bcrypt"


def installed_with(package: str = "bcrypt 5.0", python: str = "3.14", pyo3_minor: int = 27) -> Installed:
    extension = RustExtension(
        package=package,
        sdist="https://a.test/bcrypt.tar.gz",
        hashes=["sha256:1"],
        checksum="1",
        python=python,
        is_abi3=False,
        pyo3=[0, pyo3_minor],
        importers=["bcrypt", "passlib"],
    )
    return Installed(extensions={MODULE: extension})


def compile_library(source: Path, extension: RustExtension, work: Path, parse_toml: object) -> Path:
    (work / "out.wasm").write_text(extension["package"])
    return work / "out.wasm"


class ExtensionsTest(ProjectTest):
    def setUp(self) -> None:
        self.cache = Cache(self.project({}).root)
        self.app = self.project({"app.py": "import os, passlib.hash"})
        self.enterContext(contextlib.redirect_stderr(io.StringIO()))
        self.enterContext(mock.patch.object(sdist, "download"))
        self.toolchain = self.enterContext(mock.patch.object(cargo, "toolchain", return_value="1.95"))
        self.compile = self.enterContext(mock.patch.object(cargo, "compile_library", side_effect=compile_library))

    def build(self, installed: Installed | None = None) -> str:
        """Returns the library's content, or why there is none."""
        installed = installed or installed_with()
        libraries = extensions.build(self.app, installed, self.cache, Tools(self.cache))
        return libraries[MODULE].read_text() if libraries else installed.unavailable.get(MODULE, "")

    def problems(self, installed: Installed) -> list[str]:
        return list(compatibility.extension_problems(self.app, installed, self.cache))

    def test_cached_library_needs_no_rust(self) -> None:
        self.build()
        self.toolchain.side_effect = BuildError("needs Rust")

        self.assertEqual(self.build(), "bcrypt 5.0")
        self.assertEqual(self.problems(installed_with()), [])

    def test_library_from_another_source_distribution_is_not_reused(self) -> None:
        self.build()
        other = installed_with("private bcrypt")
        other.extensions[MODULE]["hashes"] = ["sha256:2"]

        self.assertEqual(self.build(other), "private bcrypt")

    def test_unused_extension_is_not_built(self) -> None:
        self.app = self.project({"app.py": "import flask"})

        self.assertEqual(self.build(), "")
        self.compile.assert_not_called()

    def test_interrupted_build_leaves_no_entry(self) -> None:
        self.compile.side_effect = KeyboardInterrupt
        with self.assertRaises(KeyboardInterrupt):
            self.build()

        self.assertEqual(list(self.cache.root.glob("*/*")), [])

    def test_compilation_error_is_cached_until_rust_changes(self) -> None:
        self.compile.side_effect = CompilationError("   Compiling a\nerror[E0432]: unresolved import\n")
        self.build()
        self.compile.side_effect = compile_library

        self.assertIn("failed to compile for WebAssembly: unresolved import", self.build())
        self.toolchain.return_value = "1.96"
        self.assertEqual(self.build(), "bcrypt 5.0")

    def test_network_error_is_not_cached(self) -> None:
        self.compile.side_effect = BuildError("needs crates")
        self.assertEqual(self.build(), "needs crates")
        self.compile.side_effect = compile_library

        self.assertEqual(self.build(), "bcrypt 5.0")

    def test_release_for_an_older_python_or_pyo3_is_not_built(self) -> None:
        self.assertIn("too old", self.build(installed_with(python="3.12")))
        self.assertIn("too old", self.build(installed_with(pyo3_minor=26)))
        self.compile.assert_not_called()

    def test_check_accepts_only_known_packages_with_rust(self) -> None:
        self.assertEqual(self.problems(installed_with()), [])
        self.assertIn("not known to compile", self.problems(installed_with("polars 1.0"))[0])
        self.toolchain.side_effect = BuildError("needs Rust")
        self.assertEqual(self.problems(installed_with()), ["bcrypt 5.0 needs Rust"])
        self.compile.assert_not_called()


class InputsTest(ProjectTest):
    def test_missing_rust_is_reported(self) -> None:
        root = self.project({}).root
        with mock.patch.dict(os.environ, PATH=str(root)), self.assertRaisesRegex(BuildError, "install rustup"):
            cargo.toolchain(root)

    def test_only_a_binary_with_pyo3_is_an_extension(self) -> None:
        root = self.project(
            {"WHEEL": "Tag: cp39-abi3-linux_x86_64", "rust.so": "pyo3-0.30.1/src", "c.so": "PyInit_c"}
        ).root

        extension = rust_extension("a 1", root / "rust.so", root)

        self.assertEqual(extension and (extension["python"], extension["pyo3"]), ("3.9", [0, 30]))
        self.assertIsNone(rust_extension("a 1", root / "c.so", root))

    def test_archive_cannot_write_outside_its_directory(self) -> None:
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w:gz") as tar:
            tar.addfile(tarfile.TarInfo("a-1.0/../escaped"))
        root = self.project({}).root

        with self.assertRaisesRegex(BuildError, "outside its directory"):
            sdist.unpack(archive.getvalue(), root / "source")

        self.assertEqual(list(root.iterdir()), [])
