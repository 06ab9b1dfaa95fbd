"""Entry detection, and the checks of the app's source."""

import tempfile
import unittest
from pathlib import Path

from builder import checks, entry
from builder.engine import Engine, Failure
from builder.errors import BuildError
from builder.packages import Installed
from builder.project import Project

APP = "from flask import Flask\napp = Flask(__name__)\n"
FACTORY = "def create_app(config=None): ...\n"


def fastapi_without_core() -> Installed:
    owners = {"fastapi": "fastapi 0.1", "pydantic": "pydantic 2.0", "pydantic_core": "pydantic_core 2.1"}
    return Installed(owners=owners, unavailable={"pydantic_core._pydantic_core": "needs Rust"})


class ProjectTest(unittest.TestCase):
    def project(self, files: dict[str, str], *, is_guest_newer: bool = False) -> Project:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        root = Path(directory.name)
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text, "utf-8")
        return Project(root, [name for name in files if not name.startswith(".")], lambda _: not is_guest_newer)


class EntryTest(ProjectTest):
    def find(self, files: dict[str, str], configured: str | None = None) -> tuple[str, str | None, str | None]:
        found = entry.find(self.project(files), configured, [])
        return found.roots[0], found.module, found.expression

    def test_procfile_precedes_conventional_names(self) -> None:
        procfile = "web: flask db upgrade; gunicorn -k gevent -b 0.0.0.0:$PORT --chdir api 'site:create_app(\"x\")'"

        found = self.find({"Procfile": procfile, "app.py": APP, "api/site.py": FACTORY})

        self.assertEqual(found, ("api", "site", 'create_app("x")'))

    def test_flaskenv_names_a_file(self) -> None:
        found = self.find({".flaskenv": "FLASK_APP=blog.py\r\n", "blog.py": APP, "main.py": APP})

        self.assertEqual(found, ("", "blog", "app"))

    def test_finds_a_factory_in_a_src_layout(self) -> None:
        self.assertEqual(self.find({"src/shop/__init__.py": FACTORY}), ("src", "shop", "create_app()"))

    def test_finds_the_usual_factory_of_fastapi(self) -> None:
        self.assertEqual(self.find({"main.py": "def get_application(): ..."}), ("", "main", "get_application()"))

    def test_factory_with_parameters_needs_a_script_that_is_not_for_the_database(self) -> None:
        script = "from app import create_app\napp = create_app('prod')"
        files = {"app/__init__.py": "def create_app(name): ...", "seed_db.py": script, "blog.py": script}

        self.assertEqual(self.find(files), ("", "blog", "app"))

    def test_finds_the_wsgi_module_of_django(self) -> None:
        manage = "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')"
        files = {"web/manage.py": manage, "web/shop/__init__.py": "", "web/shop/wsgi.py": "application = get()"}

        self.assertEqual(self.find(files), ("web", "shop.wsgi", "application"))

    def test_relative_import_implies_a_package(self) -> None:
        found = self.find({"api/main.py": "from . import db\n" + APP, "api/db.py": ""})

        self.assertEqual(found, ("", "api.main", "app"))

    def test_script_that_a_package_hides_is_loaded_by_path(self) -> None:
        self.assertEqual(self.find({"app.py": APP, "app/__init__.py": ""}), ("", None, "app"))

    def test_rejects_an_entry_that_is_not_defined(self) -> None:
        with self.assertRaisesRegex(BuildError, "app.py does not define api"):
            self.find({"app.py": APP}, "app:api")

    def test_rejects_a_trigger_without_a_handler(self) -> None:
        with self.assertRaisesRegex(BuildError, "does not define its handler on_cron"):
            entry.find(self.project({"app.py": APP}), None, ["on_cron"])

    def test_accepts_syntax_that_only_the_guest_knows(self) -> None:
        project = self.project({"app.py": "x = $newer\n" + APP}, is_guest_newer=True)

        self.assertEqual(entry.find(project, None, []).expression, "app")


class ChecksTest(ProjectTest):
    def check(self, source: str, failures: dict[str, Failure] | None = None, **others: str) -> list[str]:
        project = self.project({"app.py": APP + source} | {f"{name}.py": text for name, text in others.items()})
        app = entry.find(project, None, [])
        modules = project.reachable(app.file, app.search_path())
        installed = fastapi_without_core()
        engine = Engine(Path(), frozenset({"flask", "fastapi", "threading"}), failures or {})
        return checks.check_source(modules) + checks.check_imports(project, modules, installed, engine)

    def test_native_import_in_an_imported_module_is_unsupported(self) -> None:
        with self.assertRaisesRegex(BuildError, "images.py:1: pillow has native code") as caught:
            self.check("import images", images="from PIL import Image")

        self.assertTrue(caught.exception.is_unsupported)

    def test_indirect_native_dependency_is_reported_with_its_chain(self) -> None:
        failure = Failure(error="", missing="pydantic_core._pydantic_core", importers=["fastapi", "pydantic"])

        with self.assertRaisesRegex(BuildError, "fastapi 0.1 needs pydantic 2.0, which needs pydantic_core"):
            self.check("import fastapi", {"fastapi": failure})

    def test_error_for_psycopg_names_pg8000(self) -> None:
        for module in ("psycopg", "psycopg2"):
            with self.subTest(module), self.assertRaisesRegex(BuildError, f"app.py:3: {module} has native .*pg8000"):
                self.check(f"import {module}")

    def test_import_in_a_function_is_a_warning(self) -> None:
        [warning] = self.check("def view():\n    import absent")

        self.assertIn("app.py:4: no dependency provides the module absent", warning)

    def test_guarded_and_unreachable_imports_are_ignored(self) -> None:
        source = "try:\n    import numpy\nexcept ImportError:\n    pass\nif __name__ == '__main__':\n    import absent"

        self.assertEqual(self.check(source, script="import numpy"), [])

    def test_thread_at_module_level_is_unsupported(self) -> None:
        with self.assertRaisesRegex(BuildError, "app.py:4: threading.Thread needs threads"):
            self.check("from threading import Thread\nThread(target=print).start()")

    def test_setup_in_a_main_block_is_skipped(self) -> None:
        for setup, names in {
            "db.create_all()": ["db.create_all()"],
            "app.debug = True; app.wsgi_app = guard": ["app.wsgi_app"],
            "port = int(os.getenv('PORT'))": [],
        }.items():
            project = self.project({"app.py": f"{APP}if __name__ == '__main__':\n    {setup}\n    app.run()"})

            skipped = checks.skipped_main(project, entry.find(project, None, []))

            self.assertEqual([part["problem"].split("; move ")[1].split()[0] for part in skipped], names)

    def test_syntax_error_names_its_line(self) -> None:
        with self.assertRaisesRegex(BuildError, "views.py:2: syntax error"):
            self.check("import views", views="\ndef broken(:")

    def test_print_statement_is_reported_as_python_2(self) -> None:
        with self.assertRaisesRegex(BuildError, "views.py:1: this is Python 2 code"):
            self.check("import views", views="print 'a'")

    def test_import_of_the_projects_own_directory_names_the_parent(self) -> None:
        project = self.project({"__init__.py": "", "app.py": ""})
        (project.root / "app.py").write_text(f"import {project.root.name}.models")
        engine = Engine(Path(), frozenset(), {})

        with self.assertRaisesRegex(BuildError, "app.py:1: .* deploy its parent directory"):
            checks.check_imports(project, project.reachable("app.py", [""]), Installed(), engine)
