"""The choice of the target, and the errors that precede the build of an engine."""

from test_analysis import APP, ProjectTest, fastapi_without_core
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
        problems = self.declared("Flask", "psycopg2_binary==2.9", "python-jose[cryptography]", "Celery>=5")

        expected = ["psycopg2-binary has native code", "cryptography has native code", "celery needs worker processes"]
        self.assertEqual(problems, expected)

    def test_old_fastapi_is_supported_only_with_pydantic_1(self) -> None:
        def problems(**owners: str) -> list[str]:
            return list(compatibility.installed_problems(Installed(self.project({}).root, owners=owners)))

        self.assertEqual(problems(fastapi="fastapi 0.118.0"), [])
        self.assertEqual(problems(fastapi="fastapi 0.119.0", pydantic_core="pydantic_core 2.41"), [])
        self.assertIn("too old", problems(fastapi="fastapi 0.118.0", pydantic_core="pydantic_core 2.41")[0])

    def test_asynchronous_sqlalchemy_is_unsupported(self) -> None:
        project = self.project({"app.py": APP + "from sqlalchemy.ext.asyncio import AsyncSession"})
        app = entry.find(project, None, [])

        problems = compatibility.source_problems(project, app, project.reachable(app.file, app.roots))

        self.assertEqual(list(problems), ["app.py:3 needs greenlet, which has native code"])

    def test_thread_in_a_function_is_unsupported(self) -> None:
        project = self.project({"app.py": APP + "def view():\n    threading.Thread()"})
        app = entry.find(project, None, [])

        problems = compatibility.source_problems(project, app, project.reachable(app.file, app.roots))

        self.assertEqual(list(problems), ["app.py:4 needs threads"])

    def test_indirect_native_dependency_is_unsupported(self) -> None:
        metadata = "Requires-Dist: pillow>=3\nRequires-Dist: numpy ; extra == 'fast'\n"
        root = self.project({"Flask_Images-1.0.dist-info/METADATA": metadata}).root
        installed = Installed(root, owners={"markupsafe": "markupsafe 3.0"}, unavailable={"markupsafe._speedups": ""})

        problems = list(compatibility.installed_problems(installed))

        self.assertEqual(problems, ["flask-images needs pillow, which has native code"])


class EarlyErrorTest(ProjectTest):
    def check_database(self, files: dict[str, str]) -> None:
        project = self.project(files)
        django_settings.check_database(project, project.reachable("shop/wsgi.py", [""]))

    def test_fastapi_without_pydantic_core_needs_no_engine(self) -> None:
        project = self.project({"app.py": "import fastapi"})
        message = "app.py:1: fastapi 0.1 needs pydantic 2.0, which needs pydantic_core 2.1, which needs Rust"

        with self.assertRaisesRegex(BuildError, message) as caught:
            checks.check_imports(project, project.reachable("app.py", [""]), fastapi_without_core(), None)

        self.assertTrue(caught.exception.is_unsupported)

    def test_django_with_only_postgresql_is_unsupported(self) -> None:
        with self.assertRaisesRegex(BuildError, "shop/settings.py:2: .* PostgreSQL"):
            self.check_database(django(POSTGRESQL))

    def test_django_with_other_settings_is_accepted(self) -> None:
        self.check_database(django(POSTGRESQL) | {"shop/local.py": "DATABASES = {}"})


class DjangoWarningTest(ProjectTest):
    def test_unsupported_version_is_a_warning(self) -> None:
        for version, count in {"4.2.30": 1, "5.1.15": 1, "5.2": 0, "6.1.4": 0}.items():
            with self.subTest(version):
                installed = Installed(owners={"django": f"django {version}"})

                self.assertEqual(len(checks.check_django_version(installed)), count)
