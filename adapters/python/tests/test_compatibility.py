"""The choice of the target, and the errors that precede the build of an engine."""

from test_analysis import APP, ProjectTest
from test_linux import django

from builder import checks, compatibility, django_settings, entry
from builder.errors import BuildError
from builder.packages import Installed
from builder.requirements import Requirements

POSTGRESQL = """INSTALLED_APPS = ["django.contrib.auth"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": env("NAME")}}
"""


class CheckTest(ProjectTest):
    def declared(self, *lines: str) -> list[str]:
        return list(compatibility.declared_problems(Requirements(list(lines))))

    def test_dependencies_decide_without_installing(self) -> None:
        problems = self.declared("Flask", "psycopg2_binary==2.9", "passlib[bcrypt]", "Celery>=5")

        expected = ["psycopg2-binary has native code", "bcrypt has native code", "celery needs worker processes"]
        self.assertEqual(problems, expected)

    def test_fastapi_is_supported_only_with_pydantic_1(self) -> None:
        self.assertEqual(self.declared("fastapi", "pydantic<2"), [])
        self.assertIn("pydantic-core", self.declared("fastapi", "pydantic<3")[0])

    def test_thread_in_a_function_is_unsupported(self) -> None:
        project = self.project({"app.py": APP + "def view():\n    threading.Thread()"})
        app = entry.find(project, None, [])

        problems = compatibility.source_problems(project, app, project.reachable(app.file, app.roots))

        self.assertEqual(list(problems), ["app.py:4 needs threads"])

    def test_indirect_native_dependency_is_unsupported(self) -> None:
        metadata = "Requires-Dist: bcrypt>=3\nRequires-Dist: numpy ; extra == 'fast'\n"
        root = self.project({"Flask_Bcrypt-1.0.dist-info/METADATA": metadata}).root
        installed = Installed(root, owners={"markupsafe": "markupsafe 3.0"}, binaries=["markupsafe._speedups"])

        problems = list(compatibility.installed_problems(installed))

        self.assertEqual(problems, ["flask-bcrypt needs bcrypt, which has native code"])


class EarlyErrorTest(ProjectTest):
    def check_database(self, files: dict[str, str]) -> None:
        project = self.project(files)
        django_settings.check_database(project, project.reachable("shop/wsgi.py", [""]))

    def test_fastapi_with_pydantic_2_needs_no_engine(self) -> None:
        project = self.project({"app.py": "import fastapi"})
        installed = Installed(owners={"fastapi": "fastapi 0.1", "pydantic": "pydantic 2.0"})

        with self.assertRaisesRegex(BuildError, "app.py:1: fastapi 0.1 needs pydantic 2.0, which needs pydantic-core"):
            checks.check_imports(project, project.reachable("app.py", [""]), installed, None)

    def test_django_with_only_postgresql_is_unsupported(self) -> None:
        with self.assertRaisesRegex(BuildError, "shop/settings.py:2: .* PostgreSQL"):
            self.check_database(django(POSTGRESQL))

    def test_django_with_other_settings_is_accepted(self) -> None:
        self.check_database(django(POSTGRESQL) | {"shop/local.py": "DATABASES = {}"})
