"""The source, version and hash of what is installed, with uv and two indexes on localhost."""

import base64
import contextlib
import functools
import hashlib
import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import threading
import zipfile
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest import mock

from test_analysis import ProjectTest

from builder import packages
from builder.cache import Cache
from builder.errors import BuildError
from builder.linux import packages as linux_packages
from builder.tools import Tools

# `scripts/setup.sh test` installs it.
UV = Path(__file__).resolve().parents[3] / ".tools/python/bin/uv"
LOGIN = "ada:hunter2"
PROJECT = '[project]\nname = "app"\nversion = "0"\nrequires-python = ">=3.10"\ndependencies = ["web"]\n'
POETRY = '[tool.poetry.dependencies]\nweb = "*"\n'
# `web` is public and needs `auth`, which is private. Each index also has a namesake of the other's package.
LOCKED = {"web": "public 1.0", "auth": "private 1.0"}


class Handler(SimpleHTTPRequestHandler):
    def do_GET(self) -> None:
        credentials = "Basic " + base64.b64encode(LOGIN.encode()).decode()
        if self.path.startswith("/private") and self.headers["Authorization"] != credentials:
            self.send_error(401)
        else:
            super().do_GET()

    def list_directory(self, path: Any) -> io.BytesIO:
        files = {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in Path(path).iterdir()}
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        return io.BytesIO("".join(f'<a href="{name}#sha256={value}"></a>' for name, value in files.items()).encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


class IndexTest(ProjectTest):
    def setUp(self) -> None:
        self.www = Path(self.enterContext(tempfile.TemporaryDirectory()))
        server = ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Handler, directory=str(self.www)))
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}"
        self.private = f"http://{LOGIN}@127.0.0.1:{server.server_port}/private"

        self.cache = Cache(self.www / "cache")
        self.enterContext(contextlib.redirect_stderr(io.StringIO()))
        self.enterContext(mock.patch.object(Tools, "_program", return_value=UV))
        self.enterContext(mock.patch.object(Tools, "_uv_settings", {}))
        self.enterContext(mock.patch.dict(os.environ, UV_INDEX_URL=f"{self.url}/public"))

        self.wheel("public", "tzdata")
        self.web = self.wheel("public", "web", needs="auth")
        self.auth = self.wheel("private", "auth")
        self.wheel("private", "web", needs="auth")
        self.wheel("public", "auth")

    def wheel(
        self, index: str, name: str, version: str = "1.0", needs: str = "", tag: str = "py3-none-any", binary: str = ""
    ) -> str:
        """Publishes a package whose module names its origin, and returns the wheel's hash."""
        path = self.www / index / name / f"{name}-{version}-{tag}.whl"
        path.parent.mkdir(parents=True, exist_ok=True)
        info = f"{name}-{version}.dist-info"
        metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        with zipfile.ZipFile(path, "w") as wheel:
            wheel.writestr(f"{name}.py", f"# {index} {version}")
            wheel.writestr(f"{info}/METADATA", metadata + (f"Requires-Dist: {needs}\n" if needs else ""))
            wheel.writestr(f"{info}/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n")
            wheel.writestr(f"{info}/RECORD", "")
            if binary:
                wheel.writestr(f"_{name}.so", binary)
        return hashlib.sha256(path.read_bytes()).hexdigest()

    def sdist(self, index: str, name: str, setup: str = "") -> str:
        path = self.www / index / name / f"{name}-1.0.tar.gz"
        path.parent.mkdir(exist_ok=True)
        with tarfile.open(path, "w:gz") as tar:
            member = tarfile.TarInfo(f"{name}-1.0/setup.py")
            member.size = len(setup)
            tar.addfile(member, io.BytesIO(setup.encode()))
        return hashlib.sha256(path.read_bytes()).hexdigest()

    def install(self, target: str, root: Path) -> dict[str, str]:
        """Returns the index and the version of each package."""
        if target == "wasm":
            site = packages.install(root, self.cache, Tools(self.cache)).directory
        else:
            version = f"3.{sys.version_info.minor}"
            paths = {"project": str(root), "cache": str(self.cache.root)}
            request: Any = {**paths, "version": version, "architecture": "amd64", "command": ""}
            site = Path(str(linux_packages.install(request)["directory"]), f"lib/python{version}/site-packages")
        modules = [path for path in site.glob("*.py") if path.stem not in ("coracle_app", "tzdata")]
        return {path.stem: path.read_text().removeprefix("# ") for path in modules}

    def assert_installs(self, files: dict[str, str], expected: dict[str, str]) -> None:
        for target in ("wasm", "linux"):
            with self.subTest(target, files=list(files)):
                self.assertEqual(self.install(target, self.project(files).root), expected)

    def assert_rejects(self, files: dict[str, str], error: str) -> None:
        for target in ("wasm", "linux"):
            with self.subTest(target, files=list(files)), self.assertRaisesRegex(BuildError, error):
                self.install(target, self.project(files).root)

    def uv_index(self) -> str:
        return f'[[tool.uv.index]]\nname = "own"\nurl = "{self.private}"\nexplicit = true\n'

    def poetry_source(self, priority: str) -> str:
        return f'[[tool.poetry.source]]\nname = "own"\nurl = "{self.private}"\npriority = "{priority}"\n'

    def uv_lock(self, files: dict[str, str]) -> dict[str, str]:
        root = self.project(files).root
        subprocess.run([UV, "lock", "--quiet", "--no-cache", "--python", sys.executable], cwd=root, check=True)
        return {**files, "uv.lock": (root / "uv.lock").read_text()}


class LockTest(IndexTest):
    def uv(self) -> dict[str, str]:
        sources = '[tool.uv]\nconstraint-dependencies = ["auth>=1"]\nsources.auth = { index = "own" }\n'
        return self.uv_lock({"pyproject.toml": PROJECT + sources + self.uv_index()})

    def poetry(self) -> dict[str, str]:
        """In the format of Poetry 1.8, which does not mark development packages."""
        lock = f"""
            [[package]]
            name = "web"
            version = "1.0"
            files = [{{ hash = "sha256:{self.web}" }}]
            dependencies = {{ auth = "*", old = {{ version = "*", markers = "python_version < '3'" }} }}
            [[package]]
            name = "auth"
            version = "1.0"
            files = [{{ hash = "sha256:{self.auth}" }}]
            source = {{ type = "legacy", url = "{self.url}/private", reference = "own" }}
            [[package]]
            name = "old"
            version = "1.0"
            files = []
            [[package]]
            name = "linter"
            version = "1.0"
            files = []
        """
        return {"pyproject.toml": POETRY + self.poetry_source("explicit"), "poetry.lock": lock}

    def pipenv(self) -> dict[str, str]:
        sources = [{"name": "pypi", "url": self.private}, {"name": "other", "url": "https://pypi.org/simple"}]
        default = {
            "auth": {"version": "==1.0", "hashes": [f"sha256:{self.auth}"]},
            "web": {"version": "==1.0", "hashes": [f"sha256:{self.web}"], "index": "other"},
        }
        lock = {"_meta": {"sources": sources}, "default": default, "develop": {"linter": {"version": "==1.0"}}}
        return {"Pipfile": '[packages]\nweb = "*"', "Pipfile.lock": json.dumps(lock)}

    def pdm(self) -> dict[str, str]:
        source = f'[[tool.pdm.source]]\nname = "own"\nurl = "{self.private}"\n'
        lock = f"""
            metadata = {{}}
            [[package]]
            name = "web"
            version = "1.0"
            files = [{{ hash = "sha256:{self.web}" }}]
            dependencies = ["auth"]
            [[package]]
            name = "auth"
            version = "1.0"
            files = [{{ hash = "sha256:{self.auth}" }}]
        """
        selection = 'include_packages = ["au*"]\nexclude_packages = ["*"]'
        return {"pyproject.toml": PROJECT + source + selection, "pdm.lock": lock}

    def pylock(self) -> dict[str, str]:
        """As pip writes it, without indexes."""
        lock = 'lock-version = "1.0"\n'
        for index, name, value in ((f"{self.url}/public", "web", self.web), (self.private, "auth", self.auth)):
            wheel = f'{{ url = "{index}/{name}/{name}-1.0-py3-none-any.whl", hashes.sha256 = "{value}" }}'
            lock += f'[[packages]]\nname = "{name}"\nversion = "1.0"\nwheels = [{wheel}]\n'
        lock += """[[packages]]\nname = "linter"\nversion = "1.0"\nmarker = "'dev' in dependency_groups"\n"""
        return {"requirements.txt": "web", "pylock.toml": lock}

    def hashed_list(self) -> dict[str, str]:
        lines = f"web[extra]==1.0 --hash=sha256:{self.web}\nauth==1.0 --hash=sha256:{self.auth}"
        sources = '[tool.uv.sources]\nauth = { index = "own" }\n'
        return {"requirements.txt": lines, "pyproject.toml": PROJECT + sources + self.uv_index()}

    def projects(self) -> list[dict[str, str]]:
        return [self.uv(), self.poetry(), self.pipenv(), self.pdm(), self.pylock(), self.hashed_list()]

    def test_package_has_the_locked_source_and_version(self) -> None:
        projects = self.projects()
        self.wheel("private", "auth", "2.0")
        self.wheel("public", "web", "2.0")

        for files in projects:
            self.assert_installs(files, LOCKED)

    def test_wrong_hash_is_rejected_although_the_package_is_cached(self) -> None:
        for files in self.projects():
            self.assert_installs(files, LOCKED)

            self.assert_rejects({name: text.replace(self.auth, "0" * 64) for name, text in files.items()}, "mismatch")

    def test_source_distribution_with_a_wrong_hash_does_not_run(self) -> None:
        self.sdist("public", "tampered", f"open({str(self.www / 'ran')!r}, 'w')")

        self.assert_rejects({"requirements.txt": f"tampered==1.0 --hash=sha256:{'0' * 64}"}, "Hash mismatch")
        self.assertFalse((self.www / "ran").exists())

    def test_hash_of_a_constraint_is_checked(self) -> None:
        self.assert_rejects({"requirements.txt": "web\n-c c", "c": f"auth==1.0 --hash=sha256:{self.auth}"}, "mismatch")

    def test_hash_of_a_bare_url_is_checked(self) -> None:
        url = f"{self.url}/public/auth/auth-1.0-py3-none-any.whl"

        self.assert_rejects({"requirements.txt": f"{url} --hash=sha256:{self.auth}"}, "mismatch")

    def test_dependency_that_the_lock_lacks_is_rejected(self) -> None:
        self.wheel("public", "added")
        files = self.poetry()
        files["pyproject.toml"] = files["pyproject.toml"].replace("web =", 'added = "*"\nweb =')

        self.assert_rejects(files, "poetry.lock lacks added")

    def test_stale_lock_does_not_override_a_private_source(self) -> None:
        files = self.uv_lock({"pyproject.toml": PROJECT})
        files["pyproject.toml"] += '[tool.uv.sources]\nweb = { index = "own" }\n' + self.uv_index()

        self.assert_rejects(files, "mismatch")

    def test_credentials_come_from_the_variables_of_the_index(self) -> None:
        projects = [self.uv(), self.poetry()]
        os.environ["UV_INDEX_OWN_USERNAME"], os.environ["UV_INDEX_OWN_PASSWORD"] = LOGIN.split(":")

        for files in projects:
            self.assert_installs({name: text.replace(f"{LOGIN}@", "") for name, text in files.items()}, LOCKED)

    def test_workspace_member_uses_the_lock_of_the_workspace(self) -> None:
        workspace = '[tool.uv]\nworkspace.members = ["api"]\nsources.auth = { index = "own" }\n' + self.uv_index()
        member = PROJECT.replace('"web"', '"web", "auth"')
        root = self.project(self.uv_lock({"pyproject.toml": workspace, "api/pyproject.toml": member})).root

        self.assertEqual(self.install("linux", root / "api"), LOCKED)

    def test_lock_has_a_version_for_each_python(self) -> None:
        self.wheel("public", "auth", "2.0")
        forks = '''"auth<2 ; python_version < '3.14'", "auth>=2 ; python_version >= '3.14'"'''
        root = self.project(self.uv_lock({"pyproject.toml": PROJECT.replace('"web"', forks)})).root

        self.assertEqual(self.install("wasm", root), {"auth": "public 2.0"})

    def test_rust_extension_is_built_from_the_locked_source_of_its_own_index(self) -> None:
        wheels = {
            tag: self.wheel("private", "fast", tag=f"{tag}-{tag}-manylinux2014_x86_64", binary="pyo3-0.27.0")
            for tag in ("cp311", "cp314")
        }
        source = self.sdist("private", "fast")
        self.sdist("public", "fast", "public")
        line = f"-i {self.private}\nfast==1.0 --hash=sha256:{wheels['cp311']} --hash=sha256:{source}"

        installed = packages.install(self.project({"requirements.txt": line}).root, self.cache, Tools(self.cache))

        extension = installed.extensions["_fast"]
        self.assertRegex(extension["sdist"], "/private/fast/fast-1.0.tar.gz$")
        self.assertIn(f"sha256:{source}", extension["hashes"])
        self.assertEqual(extension["python"], "3.14")


class UnlockedTest(IndexTest):
    def test_default_index_of_the_project_overrides_that_of_the_host(self) -> None:
        for files in (
            {"requirements.txt": f"--index-url {self.private} --trusted-host 127.0.0.1\nweb"},
            {"Pipfile": f'[[source]]\nname = "pypi"\nurl = "{self.private}"\n[packages]\nweb = "*"'},
            {"pyproject.toml": PROJECT + self.uv_index().replace("explicit", "default")},
            {"pyproject.toml": POETRY + self.poetry_source("primary")},
            {"pyproject.toml": f'{PROJECT}[[tool.pdm.source]]\nname = "pypi"\nurl = "{self.private}"'},
        ):
            self.assert_installs(files, {"web": "private 1.0", "auth": "private 1.0"})

    def test_explicit_index_serves_only_the_packages_that_name_it(self) -> None:
        project = PROJECT.replace('"web"', '"web", "auth"') + '[tool.uv.sources]\nauth = [{ index = "own" }]\n'
        poetry = POETRY + 'auth = { version = "*", source = "own" }\n'

        self.assert_installs({"pyproject.toml": project + self.uv_index()}, LOCKED)
        self.assert_installs({"pyproject.toml": poetry + self.poetry_source("explicit")}, LOCKED)

    def test_indirect_dependency_from_another_index_than_its_own_is_rejected(self) -> None:
        project = PROJECT + '[tool.uv.sources]\nauth = { index = "own" }\n' + self.uv_index()

        self.assert_rejects({"pyproject.toml": project}, "add auth to the project's dependencies")

    def test_private_package_is_not_substituted(self) -> None:
        self.wheel("private", "psycopg2")
        root = self.project({"requirements.txt": f"--extra-index-url {self.private}\npsycopg2"}).root

        self.assertEqual(self.install("linux", root), {"psycopg2": "private 1.0"})

    def test_cache_depends_on_the_index_of_the_host(self) -> None:
        self.assert_installs({"requirements.txt": "auth"}, {"auth": "public 1.0"})
        os.environ["UV_INDEX_URL"] = self.private

        self.assert_installs({"requirements.txt": "auth"}, {"auth": "private 1.0"})
