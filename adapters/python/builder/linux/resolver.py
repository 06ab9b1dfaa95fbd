"""Resolves a project's requirements to the pins that are installed in the image."""

import re
import tempfile
from pathlib import Path
from subprocess import CompletedProcess

from .. import catalog
from ..errors import BuildError, PythonVersionError
from ..installer import UNSATISFIABLE, explain
from ..requirements import Requirements, name_of
from ..tools import Tools
from .target import Target

# `pip freeze` lists these without markers. pkg-resources is an artefact of Ubuntu's virtual environments.
_OTHER_PLATFORMS = re.compile(
    r"py(pi)?win32(-ctypes)?|pywinpty|windows-curses|winloop|wmi|twisted-iocpsupport|python-magic-bin|pyreadline3?"
    r"|pyobjc(-.*)?|appnope|pkg-resources"
)
# Apps also use these development tools.
_BROWSER_DRIVERS = ("playwright", "selenium")
# Distributions with the same modules and versions, which need no library that the base image lacks.
_SUBSTITUTES = {
    "opencv-contrib-python": "opencv-contrib-python-headless",
    "opencv-python": "opencv-python-headless",
    "psycopg-c": "psycopg-binary",
    "psycopg2": "psycopg2-binary",
}
# The upper bounds that popular packages lack, by a pattern of the requirement. They yield to the project's own.
_MISSING_BOUNDS = {
    r"flask==(0|1\.0|1\.1\.[0-2])\b": ["itsdangerous<2.1", "jinja2<3.1", "werkzeug<2.1"],
    r"flask==(0|1)\b": ["markupsafe<2.1"],
    r"flask==2\.[0-2]\b": ["werkzeug<2.3"],
    r"passlib\b": ["bcrypt<4.1"],
    # Later versions have no pkg_resources.
    r"": ["setuptools<81"],
}


class Resolver:
    def __init__(self, root: Path, scratch: Path, tools: Tools, target: Target, options: list[str]) -> None:
        self._root = root
        self._scratch = scratch
        self._tools = tools
        self._target = target
        self._options = options
        self.warnings: list[str] = []

    def resolve(self, declared: Requirements, servers: list[str]) -> list[str]:
        lines = [line for line in declared.lines if is_needed(name_of(line), servers)]
        omitted = [line for line in declared.lines if line not in lines and re.fullmatch(r"[\w.-]+==[\w.]+", line)]
        names = set(map(name_of, lines))
        pins = self._resolve(
            lines + [line for line in servers if name_of(line) in names], declared.constraints + omitted
        )
        pins = substitute([pin for pin in pins if not _OTHER_PLATFORMS.fullmatch(name_of(pin))])

        # A server that the project already depends on keeps its version.
        names = set(map(name_of, pins))
        if missing := [line for line in servers if name_of(line) not in names]:
            result = self._compile(missing, [pin for pin in pins if "==" in pin])
            pins += [pin for pin in self._pins(result) if name_of(pin) not in names]

        hashes = {name_of(line): re.findall(r"--hash[= ]\S+", line) for line in lines}
        return [" ".join([pin, *hashes.get(name_of(pin), [])]) for pin in pins]

    def write(self, lines: list[str]) -> str:
        """Returns the path of a requirements file, with the project's options such as its indexes."""
        with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".txt", dir=self._scratch, delete=False) as file:
            file.write("\n".join([*self._options, *lines]))
        return file.name

    def _resolve(self, lines: list[str], constraints: list[str]) -> list[str]:
        result = self._compile(lines, constraints + missing_bounds(lines + constraints))
        if result.returncode == UNSATISFIABLE:
            result = self._compile(lines, constraints)

        # Frozen pins are complete, and work together even if their metadata disagrees.
        if result.returncode == UNSATISFIABLE and all("==" in line for line in lines):
            frozen = self._compile(lines, [], "--no-deps")
            if frozen.returncode == 0:
                self.warnings.append(f"only the pinned versions are installed:\n{result.stderr.strip()}")
                result = frozen

        if result.returncode == UNSATISFIABLE and "Python" in result.stderr:
            for other in self._target.alternatives():
                if self._compile(lines, constraints, target=other).returncode == 0:
                    cause = f"the dependencies do not support Python {self._target.version}"
                    raise PythonVersionError(cause, other.version)
        return self._pins(result)

    def _compile(
        self, lines: list[str], constraints: list[str], *options: str, target: Target | None = None
    ) -> CompletedProcess[str]:
        target = target or self._target
        return self._tools.uv(
            *("compile", self.write(lines), "--constraints", self.write(constraints), *target.uv_options()),
            *("--no-annotate", "--no-header", *options),
            cwd=self._root,
            python=target.build_interpreter(),
        )

    def _pins(self, result: CompletedProcess[str]) -> list[str]:
        if result.returncode != 0:
            summary = f"failed to resolve the dependencies for Python {self._target.version}"
            message = explain(result.stderr, summary, self._target.version)
            raise BuildError(message, is_unsupported="Failed to build" in result.stderr)
        return result.stdout.splitlines()


def is_needed(name: str, servers: list[str]) -> bool:
    # uWSGI has no wheels, takes minutes to compile, and links to the host's libraries.
    if name == "uwsgi":
        return name in servers
    return name in _BROWSER_DRIVERS or not (catalog.is_development_tool(name) or _OTHER_PLATFORMS.fullmatch(name))


def missing_bounds(lines: list[str]) -> list[str]:
    pinned = {name_of(line) for line in lines if "==" in line}
    patterns = [pattern for pattern in _MISSING_BOUNDS if any(re.match(pattern, line.lower()) for line in lines)]
    return [bound for pattern in patterns for bound in _MISSING_BOUNDS[pattern] if name_of(bound) not in pinned]


def substitute(pins: list[str]) -> list[str]:
    result = {name_of(pin): pin for pin in pins}
    for name, pin in list(result.items()):
        version = pin.partition("==")[2]
        if name in _SUBSTITUTES and version:
            del result[name]
            result.setdefault(_SUBSTITUTES[name], f"{_SUBSTITUTES[name]}=={version}")
        elif name == "psycopg" and version:
            result.setdefault("psycopg-binary", f"psycopg-binary=={version}")
        elif name == "mysqlclient":
            # It has no wheels for Linux. `layout.py` adds its module.
            del result[name]
            result.setdefault("pymysql", "pymysql")
    return list(result.values())
