"""Installs the pinned tools into the cache, and runs them."""

import functools
import importlib.util
import json
import os
import re
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .cache import Cache, digest
from .errors import BuildError
from .indexes import PYPI

if TYPE_CHECKING:
    from subprocess import CompletedProcess

GUEST_PYTHON = "3.14"
COMPILER = "componentize-py==0.25.1"

_CERTIFI = "certifi==2026.10.19.post1"
_UV = "uv==0.14.0"
_RUFF = "ruff==0.17.8"
_TOMLI = "tomli==2.2.1"


def progress(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def run(
    *command: str | Path, cwd: Path | None = None, stdin: str = "", env: Mapping[str, str] | None = None
) -> "CompletedProcess[str]":
    # An edit starts no process, and saves this import.
    import subprocess

    return subprocess.run(
        command,
        cwd=cwd,
        input=stdin,
        env={**os.environ, "NO_COLOR": "1", **(env or {})},
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )


class Tools:
    def __init__(self, cache: Cache) -> None:
        self._cache = cache

    def install(self, *requirements: str) -> Path:
        """Returns a directory for `sys.path` with the packages, whose wheels suit every Python version."""

        def fill(directory: Path) -> None:
            progress(f"Installing {', '.join(requirements)}")
            options = ("--quiet", "--no-deps", "--no-compile", "--only-binary=:all:", "--target", directory / "lib")
            result = run(_python_with_pip(directory / "venv"), "-I", "-m", "pip", "install", *options, *requirements)
            if result.returncode != 0:
                raise BuildError(f"pip cannot install {', '.join(requirements)}:\n{result.stderr.strip()}")
            shutil.rmtree(directory / "venv", ignore_errors=True)

        return self._cache.entry("tools", digest([sys.platform, *requirements]), fill) / "lib"

    def uv(
        self, *arguments: str | Path, cwd: Path, env: Mapping[str, str] | None = None, python: str | None = None
    ) -> "CompletedProcess[str]":
        """Unlike pip, uv evaluates environment markers for another interpreter than its own."""
        cache = self._cache.entry("uv", "downloads", lambda _: None)
        options = ("--quiet", "--cache-dir", cache, "--python", python or sys.executable)
        return run(self._program(_UV), *arguments, *options, cwd=cwd, env={**self._uv_settings, **(env or {})})

    def public_index(self) -> str:
        """Returns the URL of PyPI, or of the mirror that the host is configured with."""
        env = {**self._uv_settings, **os.environ}
        return re.sub(r"^[\w.-]+=", "", env.get("UV_DEFAULT_INDEX") or env.get("UV_INDEX_URL") or PYPI)

    def ca_bundle(self) -> Path:
        """Returns the CAs that pip trusts. On macOS, Python may have none of its own."""
        return Path(self._uv_settings.get("SSL_CERT_FILE") or self.install(_CERTIFI) / "certifi/cacert.pem")

    def parse_toml(self, text: str) -> dict[str, Any]:
        """Raises `ValueError`."""
        name = "tomllib" if importlib.util.find_spec("tomllib") else "tomli"
        if name == "tomli":
            sys.path.append(str(self.install(_TOMLI)))
        document: dict[str, Any] = importlib.import_module(name).loads(text)
        return document

    def confirm_syntax_error(self, source: str) -> bool:
        """Returns whether the guest's Python also rejects a source that the host's has rejected."""
        if sys.version_info[:2] == tuple(map(int, GUEST_PYTHON.split("."))):
            return True
        options = ("--isolated", "--no-cache", "--select=E9", "--target-version", "py" + GUEST_PYTHON.replace(".", ""))
        return run(self._program(_RUFF), "check", *options, "-", stdin=source).returncode != 0

    def _program(self, requirement: str) -> Path:
        name = requirement.partition("==")[0] + (".exe" if os.name == "nt" else "")
        library = self.install(requirement)
        return library / ("Scripts" if (library / "Scripts").is_dir() else "bin") / name

    @functools.cached_property
    def _uv_settings(self) -> dict[str, str]:
        """Gives uv the index and the CA that the user has configured for pip."""
        names = {"index-url": "UV_INDEX_URL", "extra-index-url": "UV_EXTRA_INDEX_URL", "cert": "SSL_CERT_FILE"}
        listing = run(sys.executable, "-I", "-m", "pip", "config", "list").stdout
        configured = dict(line.partition("=")[::2] for line in listing.splitlines())
        settings = {
            variable: configured[f"{section}.{option}"].strip("'").replace("\\n", " ").strip()
            for section in ("global", "install", ":env:")
            for option, variable in names.items()
            if f"{section}.{option}" in configured and variable not in os.environ
        }
        return {"UV_PYTHON_DOWNLOADS": "never", "UV_LINK_MODE": "copy", **settings}


def index_settings() -> list[str | bytes]:
    """Returns the host's configuration of package indexes, for a cache key. Running `pip config` would slow edits."""
    is_setting = re.compile(r"(PIP|UV)_(\w*INDEX(_URL|_STRATEGY)?|FIND_LINKS|CONFIG_FILE)").fullmatch
    variables = sorted(f"{name}={value}" for name, value in os.environ.items() if is_setting(name))

    directories = [os.environ.get(name) for name in ("XDG_CONFIG_HOME", "APPDATA", "PROGRAMDATA")]
    directories += ["/etc", "~", "~/.config", "~/Library/Application Support"]
    names = ("pip.conf", ".pip/pip.conf", "pip/pip.conf", "pip/pip.ini", "uv/uv.toml")
    files = [os.path.expanduser(f"{directory}/{name}") for directory in directories if directory for name in names]
    files += [os.environ.get(name, "") for name in ("PIP_CONFIG_FILE", "UV_CONFIG_FILE")]
    return [*variables, *(Path(file).read_bytes() for file in files if os.path.isfile(file))]


def _python_with_pip(venv: Path) -> str | Path:
    if importlib.util.find_spec("pip"):
        return sys.executable
    if run(sys.executable, "-I", "-m", "venv", venv).returncode != 0:
        raise BuildError(f"{sys.executable} has neither pip nor venv; on Debian and Ubuntu, install python3-venv")
    return venv / ("Scripts/python.exe" if os.name == "nt" else "bin/python")


def read_json(path: Path) -> Any:
    return json.loads(path.read_bytes())
