"""The version, the command and the packages of a Linux image."""

import struct
import sys
import unittest
from typing import Any
from unittest import mock

from test_analysis import APP, FACTORY, ProjectTest

from builder.errors import BuildError
from builder.linux import elf, layout, resolver, version
from builder.linux.describe import describe
from builder.linux.image import coracle_app
from builder.linux.packages import servers_of

FASTAPI = "from fastapi import FastAPI\napp = FastAPI()\n"
MAIN = "if __name__ == '__main__':\n"


def django(settings: str) -> dict[str, str]:
    select = "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')\n"
    return {
        "manage.py": select,
        "shop/wsgi.py": select + "application = get_wsgi_application()",
        "shop/asgi.py": select + "application = get_asgi_application()",
        "shop/settings.py": settings,
    }


class VersionTest(ProjectTest):
    def select(self, files: dict[str, str]) -> str:
        return version.select(self.project(files).root, host_minor=11)

    def test_exact_version_precedes_a_range(self) -> None:
        files = {".python-version": "3.13.1\n", "pyproject.toml": 'requires-python = ">=3.9"'}

        self.assertEqual(self.select(files), "3.13")

    def test_name_of_a_virtual_environment_is_ignored(self) -> None:
        self.assertEqual(self.select({".python-version": "shop-env"}), "3.11")

    def test_range_selects_the_version_closest_to_the_hosts(self) -> None:
        ranges = {"^3.8": "3.11", ">=3.11.9": "3.11", ">= 3.12, <4": "3.12", "~3.9": "3.9", "~=3.9": "3.11"}
        ranges |= {"~=3.9.2": "3.9", "==3.12.*": "3.12", ">=3.8,<3.11": "3.10", "~2.7 || ^3.13": "3.13"}
        for constraint, expected in ranges.items():
            with self.subTest(constraint):
                self.assertEqual(self.select({"pyproject.toml": f'python = "{constraint}"'}), expected)

    def test_python_2_is_rejected(self) -> None:
        with self.assertRaisesRegex(BuildError, "runtime.txt requires Python 2.7"):
            self.select({"runtime.txt": "python-2.7.18"})


class DescribeTest(ProjectTest):
    def describe(self, files: dict[str, str], command: str | None = None) -> dict[str, Any]:
        project = self.project(files)
        directories = dict.fromkeys(("project", "cache", "output"), str(project.root))
        request: Any = {**directories, "entry": None, "files": list(project.files), "command": command}
        return describe(request)

    def test_given_command_needs_no_entry(self) -> None:
        self.assertEqual(self.describe({"bot.py": ""}, "python bot.py")["command"], "python bot.py")

    def test_flask_factory_in_a_src_layout_is_found_by_server_and_tasks(self) -> None:
        result = self.describe({"src/shop/__init__.py": "import flask\n" + FACTORY})

        self.assertIn("gunicorn 'shop:create_app()' ", result["command"])
        self.assertEqual(result["env"]["FLASK_APP"], "shop:create_app()")
        self.assertEqual(result["env"]["PYTHONPATH"], "/app/src:/app")

    def test_asgi_factory_is_served_by_uvicorn(self) -> None:
        result = self.describe({"main.py": "import fastapi\n" + FACTORY})

        self.assertEqual(result["command"], "uvicorn main:create_app --factory --host 0.0.0.0 --port $PORT")

    def test_relative_templates_select_the_working_directory(self) -> None:
        files = {"web/main.py": FASTAPI + "Jinja2Templates(directory='pages')", "web/pages/a.html": ""}

        self.assertIn("env -C web uvicorn main:app", self.describe(files)["command"])

    def test_main_block_with_setup_runs(self) -> None:
        result = self.describe({"app.py": APP + MAIN + " db.create_all()\n app.run()"})

        self.assertIn("CORACLE_APP=app:app CORACLE_RUN_MAIN=1 gunicorn coracle_app:app", result["command"])

    def test_main_block_that_drops_tables_is_skipped(self) -> None:
        result = self.describe({"app.py": APP + MAIN + " db.drop_all()\n app.run()"})

        self.assertNotIn("CORACLE_RUN_MAIN", result["command"])
        self.assertIn("db.drop_all()", result["skipped"][0]["problem"])

    def test_main_block_of_another_framework_is_skipped(self) -> None:
        source = "from bottle import Bottle\napp = Bottle()\n" + MAIN + " app.install(login)\n app.run()"

        self.assertIn("app.install()", self.describe({"app.py": source})["skipped"][0]["problem"])

    def test_main_block_that_calls_a_script_with_drop_table_does_not_run(self) -> None:
        source = APP + "def init_db(): open('schema.sql')\n" + MAIN + " init_db()\n app.run()"

        result = self.describe({"app.py": source, "schema.sql": "DROP TABLE IF EXISTS a;"})

        self.assertNotIn("CORACLE_RUN_MAIN", result["command"])

    def test_socket_io_gets_the_worker_of_its_dependencies(self) -> None:
        result = self.describe({"app.py": APP + "import flask_socketio", "requirements.txt": "eventlet"})

        self.assertIn("--worker-class eventlet", result["command"])

    def test_channels_is_served_by_uvicorn(self) -> None:
        result = self.describe(django("ASGI_APPLICATION = 'shop.asgi.application'"))

        self.assertIn("CORACLE_APP=shop.asgi:application uvicorn", result["command"])
        self.assertEqual(result["env"]["DJANGO_SETTINGS_MODULE"], "shop.settings")


class LoaderTest(ProjectTest):
    def test_main_block_runs_until_it_starts_a_server(self) -> None:
        script = "import uvicorn\napp = []\n" + MAIN + " app.append('setup')\n uvicorn.run(app)\n app.append('end')"
        root = self.project({"main.py": script, "uvicorn.py": "run = None"}).root

        with (
            mock.patch.object(sys, "path", [str(root), *sys.path]),
            mock.patch.object(coracle_app, "_SERVERS", ["uvicorn.run"]),
            mock.patch.dict(sys.modules),
        ):
            self.assertEqual(coracle_app.load(f"{root}/main.py:app", runs_main=True), ["setup"])


class PackagesTest(ProjectTest):
    def test_command_needs_its_server_and_worker(self) -> None:
        servers = servers_of("flask db upgrade && gunicorn -k uvicorn.workers.UvicornWorker app:app")

        self.assertEqual(servers, ["gunicorn", "uvicorn", "wsproto"])

    def test_packages_that_link_libraries_are_substituted(self) -> None:
        pins = resolver.substitute(["psycopg2==2.9.9", "psycopg==3.2.1", "mysqlclient==2.2.0"], lambda _: True)

        self.assertEqual(pins, ["psycopg==3.2.1", "psycopg2-binary==2.9.9", "psycopg-binary==3.2.1", "pymysql"])

    def test_windows_and_development_packages_are_omitted(self) -> None:
        needed = [name for name in ("pywin32", "pytest", "selenium") if resolver.is_needed(name, [])]

        self.assertEqual(needed, ["selenium"])

    def test_uwsgi_is_installed_only_for_a_command_that_runs_it(self) -> None:
        self.assertFalse(resolver.is_needed("uwsgi", servers_of("gunicorn shop.wsgi")))
        self.assertTrue(resolver.is_needed("uwsgi", servers_of("uwsgi --ini shop.ini")))

    def test_missing_bound_yields_to_a_pin(self) -> None:
        self.assertIn("werkzeug<2.3", resolver.missing_bounds(["Flask==2.0.1"]))
        self.assertNotIn("werkzeug<2.3", resolver.missing_bounds(["Flask==2.0.1", "Werkzeug==2.3.0"]))

    def test_scripts_do_not_depend_on_the_host(self) -> None:
        files = {
            "site/a-1.dist-info/METADATA": "Name: a",
            "site/a-1.dist-info/entry_points.txt": "[console_scripts]\nserve = a.cli:App.run [extra]",
            "site/bin/serve.exe": "MZ",
            "site/bin/tool.py": "#!/bin/sh\n'''exec' '/my home/python' \"$0\" \"$@\"\n' '''\nprint()",
        }
        root = self.project(files).root

        layout.write_scripts(root / "bin", root / "site")

        scripts = {path.name: path.read_text() for path in (root / "bin").iterdir()}
        self.assertEqual(scripts.pop("tool.py"), "#!/usr/bin/env python3\nprint()")
        self.assertRegex(scripts.pop("serve"), r"(?s)^#!/usr/bin/env python3\n.*from a.cli import App\n.*App.run\(\)")
        self.assertEqual(scripts, {})


class ElfTest(unittest.TestCase):
    def binary(self, library: bytes, symbol_version: bytes = b"GLIBC_2.17") -> bytes:
        """Returns the file header, two section headers, the dynamic section and its strings."""
        header = struct.pack("<6s34xQ12xH2x", b"\x7fELF\x02\x01", 64, 2)
        sections = struct.pack("<4xI16xQQI20x", 6, 192, 16, 1) + struct.pack("<4xI16xQQI20x", 3, 208, 0, 0)
        return header + sections + struct.pack("<qQ", 1, 1) + b"\0" + library + b"\0" + symbol_version + b"\0"

    def test_accepts_glibc(self) -> None:
        self.assertIsNone(elf.missing_library(self.binary(b"libc.so.6")))

    def test_names_a_library_that_the_image_lacks(self) -> None:
        self.assertEqual(elf.missing_library(self.binary(b"libpq.so.5")), "libpq.so.5")

    def test_rejects_a_newer_glibc(self) -> None:
        self.assertEqual(elf.missing_library(self.binary(b"libc.so.6", b"GLIBC_2.43")), "glibc 2.43")
