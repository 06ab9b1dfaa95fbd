"""Resolves a project's requirements to the pins that are installed in the image."""

import re
from collections.abc import Callable
from subprocess import CompletedProcess

from .. import catalog
from ..errors import BuildError, PythonVersionError
from ..installer import UNSATISFIABLE, explain
from ..requirements import Requirements, name_of
from ..uv import Uv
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
    def __init__(self, uv: Uv, target: Target) -> None:
        self._uv = uv
        self._target = target
        self.warnings: list[str] = []

    def resolve(self, declared: Requirements, servers: list[str]) -> list[str]:
        lines = [line for line in declared.lines if is_needed(name_of(line), servers)]
        omitted = [line for line in declared.lines if line not in lines and re.fullmatch(r"[\w.-]+==[\w.]+", line)]
        lines = self._uv.requirements(lines, lambda name: is_excluded(name, servers))
        names = set(map(name_of, lines))
        pins = self._resolve(
            lines + [line for line in servers if name_of(line) in names], declared.constraints + omitted
        )
        if any(name_of(pin) == "mysqlclient" and self._uv.is_public(pin) for pin in pins):
            self.warnings.append("PyMySQL provides the module MySQLdb, because mysqlclient has no wheels for Linux")
        pins = substitute([pin for pin in pins if not _OTHER_PLATFORMS.fullmatch(name_of(pin))], self._uv.is_public)

        # A server that the project already depends on keeps its version.
        names = set(map(name_of, pins))
        if missing := [line for line in servers if name_of(line) not in names]:
            result = self._compile(missing, [pin for pin in pins if "==" in pin], is_extra=True)
            pins += [pin for pin in self._pins(result) if name_of(pin) not in names]
        return pins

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
        self,
        lines: list[str],
        constraints: list[str],
        *options: str,
        target: Target | None = None,
        is_extra: bool = False,
    ) -> CompletedProcess[str]:
        target = target or self._target
        options += target.uv_options()
        return self._uv.compile(lines, constraints, *options, python=target.build_interpreter(), is_extra=is_extra)

    def _pins(self, result: CompletedProcess[str]) -> list[str]:
        if result.returncode != 0:
            summary = f"failed to resolve the dependencies for Python {self._target.version}{self._uv.hint()}"
            message = explain(result.stderr, summary, self._target.version)
            raise BuildError(message, is_unsupported="Failed to build" in result.stderr)
        return self._uv.pins(result)


def is_needed(name: str, servers: list[str]) -> bool:
    return name in _BROWSER_DRIVERS or not (catalog.is_development_tool(name) or is_excluded(name, servers))


def is_excluded(name: str, servers: list[str]) -> bool:
    # uWSGI has no wheels, takes minutes to compile, and links to the host's libraries.
    return name not in servers if name == "uwsgi" else _OTHER_PLATFORMS.fullmatch(name) is not None


def missing_bounds(lines: list[str]) -> list[str]:
    pinned = {name_of(line) for line in lines if "==" in line}
    patterns = [pattern for pattern in _MISSING_BOUNDS if any(re.match(pattern, line.lower()) for line in lines)]
    return [bound for pattern in patterns for bound in _MISSING_BOUNDS[pattern] if name_of(bound) not in pinned]


def substitute(pins: list[str], is_public: Callable[[str], bool]) -> list[str]:
    """A package from another source than PyPI may differ from its public namesake, and is never substituted."""
    result = {name_of(pin): pin for pin in pins}
    for pin in filter(is_public, pins):
        name = name_of(pin)
        version = pin.partition("==")[2]
        if name in _SUBSTITUTES:
            del result[name]
            result.setdefault(_SUBSTITUTES[name], f"{_SUBSTITUTES[name]}=={version}")
        elif name == "psycopg":
            result.setdefault("psycopg-binary", f"psycopg-binary=={version}")
        elif name == "mysqlclient":
            # It has no wheels for Linux. `layout.py` adds its module.
            del result[name]
            result.setdefault("pymysql", "pymysql")
    return list(result.values())
