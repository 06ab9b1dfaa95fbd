"""The formats in which projects declare dependencies."""

import tempfile
import unittest
from pathlib import Path

from builder import requirements
from builder.cache import Cache
from builder.errors import BuildError
from builder.installer import explain
from builder.tools import Tools


def read(files: dict[str, str], encoding: str = "utf-8") -> requirements.Requirements:
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        for name, text in files.items():
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_text(text, encoding)
        return requirements.read(root, Tools(Cache(root / "cache")).parse_toml)


class RequirementsTest(unittest.TestCase):
    def test_reads_utf16_with_comments(self) -> None:
        result = read({"requirements.txt": "# web\r\nFlask==3.0.0  # pinned\r\n"}, "utf-16")

        self.assertEqual(result.lines, ["Flask==3.0.0"])

    def test_follows_includes_relative_to_their_file(self) -> None:
        result = read({"requirements.txt": "-r r/a.txt", "r/a.txt": "flask\n-c b.txt", "r/b.txt": "flask<3"})

        self.assertEqual((result.lines, result.constraints), (["flask"], ["flask<3"]))

    def test_finds_the_production_list_in_a_directory(self) -> None:
        lists = {"base": "django", "local": "-r base.txt\nipdb", "production": "-r base.txt\ngunicorn"}

        result = read({f"requirements/{name}.txt": text for name, text in lists.items()})

        self.assertEqual(result.lines, ["django", "gunicorn"])

    def test_production_list_adds_to_the_base_list(self) -> None:
        result = read({"requirements/base.txt": "django\nredis", "requirements/prod.txt": "gunicorn\nredis==5.0"})

        self.assertEqual(result.lines, ["gunicorn", "redis==5.0", "django"])

    def test_rejects_an_include_cycle(self) -> None:
        with self.assertRaisesRegex(BuildError, "includes itself"):
            read({"requirements.txt": "-r requirements.txt"})

    def test_replaces_the_project_itself_with_its_dependencies(self) -> None:
        result = read({"requirements.txt": "-e .\nrequests", "pyproject.toml": '[project]\ndependencies = ["flask"]'})

        self.assertEqual(result.lines, ["requests", "flask"])

    def test_drops_the_build_directories_of_conda(self) -> None:
        result = read({"requirements.txt": "Flask @ file:///home/conda/feedstock_root/flask_1/work"})

        self.assertEqual(result.lines, ["flask"])

    def test_translates_poetry_constraints(self) -> None:
        table = (
            'python = "^3.9"\na = "^1.2.3"\nb = "^0.2"\nc = "~1.2.3"\nd = { version = "1.0", extras = ["x"] }\ne = "*"'
        )

        result = read({"pyproject.toml": f"[tool.poetry.dependencies]\n{table}"})

        self.assertEqual(result.lines, ["a>=1.2.3,<2", "b>=0.2,<0.3", "c>=1.2.3,<1.3", "d[x]==1.0", "e"])

    def test_keeps_a_local_wheel_in_a_directory_named_like_that_of_conda(self) -> None:
        line = "own @ file:///home/ada/work/own-1-py3-none-any.whl"

        self.assertEqual(read({"requirements.txt": line}).lines, [line])

    def test_keeps_the_subdirectory_of_a_repository_and_the_marker(self) -> None:
        project = """[project]\ndependencies = ["a[x, y]>=1 ; os_name == 'posix'"]\n"""
        source = '[tool.uv.sources]\na = { git = "https://a.test/r", tag = "v1", subdirectory = "lib" }'

        result = read({"pyproject.toml": project + source})

        self.assertEqual(result.lines, ["a[x, y] @ git+https://a.test/r@v1#subdirectory=lib ; os_name == 'posix'"])

    def test_translates_poetry_alternatives_to_markers(self) -> None:
        table = 'a = [{ version = "1", python = "<3.9" }, { version = "2", python = ">=3.9.2" }]'

        result = read({"pyproject.toml": f"[tool.poetry.dependencies]\n{table}"})

        self.assertEqual(result.lines, ["a==1 ; python_version < '3.9'", "a==2 ; python_full_version >= '3.9.2'"])

    def test_rejects_what_it_cannot_translate(self) -> None:
        errors = {'{ hg = "a" }': "the key `hg`", '{ index = "own" }': "the index own", '"git+https://a.test"': "a URL"}
        for table, error in errors.items():
            with self.subTest(table), self.assertRaisesRegex(BuildError, error):
                read({"Pipfile": f"[packages]\na = {table}"})

    def test_adds_setup_py_to_a_list_that_includes_the_project(self) -> None:
        result = read({"requirements.txt": "-e .\ngunicorn", "setup.py": "setup(install_requires=['flask'])"})

        self.assertEqual(result.lines, ["gunicorn", "flask"])

    def test_uses_the_private_index_of_a_pipfile(self) -> None:
        sources = '[[source]]\nname = "pypi"\nurl = "https://a.test"\n[[source]]\nname = "own"\nurl = "https://b.test"'

        options = read({"Pipfile": sources}).options

        self.assertEqual(options, ["--extra-index-url https://b.test", "--index-url https://a.test"])

    def test_local_wheel_of_a_manifest_is_an_input(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            root = Path(directory)
            (root / "pyproject.toml").write_text('[tool.uv.sources]\nown = { path = "own-1-py3-none-any.whl" }')
            (root / "own-1-py3-none-any.whl").write_bytes(b"content")

            self.assertIn(b"content", requirements.inputs(root))

    def test_names_an_invalid_manifest(self) -> None:
        with self.assertRaisesRegex(BuildError, "pyproject.toml is invalid"):
            read({"pyproject.toml": "[project"})


class ExplainTest(unittest.TestCase):
    BUILD = "error: Failed to build `old==0.9`\n  [stderr]\n  Traceback (most recent call last):\n  {}\n\nhint: none"

    def test_names_a_python_2_package(self) -> None:
        message = explain(self.BUILD.format("SyntaxError: Missing parentheses in call to 'print'."), "")

        self.assertEqual(message, "old==0.9 is written for Python 2, and apps run on Python 3.14; upgrade it")

    def test_reduces_a_traceback_to_its_exception(self) -> None:
        message = explain(self.BUILD.format("ImportError: Feature"), "")

        self.assertEqual(message, "old==0.9 fails to build from source with ImportError: Feature; try a later version")

    def test_names_an_invalid_requirement_without_the_temporary_file(self) -> None:
        stderr = "error: Couldn't parse requirement in `a.txt`\n  cause: Expected path\n    git://a.test/b\n    ^^^\n"

        self.assertRegex(explain(stderr, ""), r"^the requirement `git://a.test/b` is invalid; .* git\+https://$")

    def test_keeps_other_output(self) -> None:
        self.assertEqual(explain("error: no solution\n", "failed"), "failed:\nerror: no solution")
