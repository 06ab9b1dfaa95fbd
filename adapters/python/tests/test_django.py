"""The settings that `coracle_django` changes, with Django in a process of its own."""

import json
import os
import subprocess
import sys
from pathlib import Path

from test_analysis import ProjectTest

from builder import coracle_django

SETTINGS = """
SECRET_KEY = "k"
DEBUG = True
DATABASE_URL = "postgres://ada:hunter2@db"
ROOT_URLCONF = "urls"
INSTALLED_APPS = ["django.contrib.staticfiles"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
STATIC_URL = "/static/"
STATICFILES_DIRS = ["files"]
"""
URLS = """
from django.conf.urls.static import static
from django.urls import path
urlpatterns = [path("fail", lambda request: 1 / 0), *static("media/", document_root="files")]
"""
SERVER = """
import json, sys, wsgiref.util
import coracle_django
coracle_django.install()
from django.core.wsgi import get_wsgi_application
app = get_wsgi_application()
responses = []
for url in sys.argv[1:]:
    host, _, path = url.partition("/")
    environ = {"HTTP_HOST": host, "PATH_INFO": f"/{path}"}
    wsgiref.util.setup_testing_defaults(environ)
    response = app(environ, lambda *_: None)
    responses.append([response.status_code, b"".join(response).decode()])
print(json.dumps(responses))
"""
HOSTS = {"CORACLE_SERVICE_HOSTS": "shop,shop.default.svc"}


class DjangoTest(ProjectTest):
    def get(self, urls: list[str], settings: str = "", **env: str) -> tuple[list[tuple[int, str]], str]:
        """Returns the status and body of each response, and the log."""
        files = {"settings.py": SETTINGS + settings, "urls.py": URLS, "files/a.txt": "content"}
        root = self.project({**files, "coracle_django.py": Path(coracle_django.__file__).read_text()}).root
        env = {
            "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
            "DJANGO_SETTINGS_MODULE": "settings",
            **env,
        }

        result = subprocess.run(
            [sys.executable, "-c", SERVER, *urls], cwd=root, env=env, capture_output=True, text=True
        )

        self.assertEqual(result.returncode, 0, result.stderr)
        return [(status, body) for status, body in json.loads(result.stdout)], result.stderr

    def accepted(self, hosts: list[str], settings: str = "", **env: str) -> list[str]:
        responses, _ = self.get([f"{host}/media/a.txt" for host in hosts], settings, **env)
        return [host for host, (status, _) in zip(hosts, responses, strict=True) if status != 400]

    def test_traceback_is_logged_once_and_not_shown(self) -> None:
        console = '"handlers": {"console": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["console"]}'
        for logging in ("", '"disable_existing_loggers": True', console):
            with self.subTest(logging):
                [(status, body)], log = self.get(["localhost/fail"], f'LOGGING = {{"version": 1, {logging}}}')

                self.assertEqual(status, 500)
                self.assertNotIn("hunter2", body)
                self.assertEqual(log.count("ZeroDivisionError"), 1, log)

    def test_debug_page_is_shown_on_request(self) -> None:
        [(_, body)], _ = self.get(["localhost/fail"], CORACLE_DJANGO_DEBUG="1")

        self.assertIn("ZeroDivisionError", body)

    def test_static_files_and_uploads_are_served_without_debug(self) -> None:
        responses, _ = self.get(["localhost/static/a.txt", "localhost/media/a.txt"])

        self.assertEqual(responses, [(200, "content")] * 2)

    def test_app_without_a_host_name_accepts_only_its_service_and_ips(self) -> None:
        own = ["localhost:80", "shop", "shop.default.svc", "10.42.0.5:8080", "[fd00::1]:30080", "8.8.8.8:30080"]

        self.assertEqual(self.accepted([*own, "evil.example", "10.0.0.1.evil.example"], **HOSTS), own)

    def test_app_with_a_host_name_rejects_public_ips(self) -> None:
        hosts = ["shop.example", "10.42.0.5", "8.8.8.8", "evil.example"]

        self.assertEqual(self.accepted(hosts, CORACLE_INGRESS_HOSTS="a.example,shop.example"), hosts[:2])
        self.assertEqual(self.accepted(hosts, "ALLOWED_HOSTS = ['shop.example']"), hosts[:2])
