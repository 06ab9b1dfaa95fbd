"""The platform of the base image, and the host's means of building for it."""

import functools
import os
import platform
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from ..tools import run
from .version import MINORS

# That of Debian 12, on which the oldest base images are built.
GLIBC_MINOR = 36

_MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
_PRINT_VERSION = "import sys; print(sys.implementation.name, '%d.%d' % sys.version_info[:2])"


@dataclass(frozen=True)
class Target:
    version: str
    architecture: str

    @property
    def minor(self) -> int:
        return int(self.version.split(".")[1])

    def alternatives(self) -> list["Target"]:
        """Returns the platform with each other version of Python, the closest first."""
        minors = sorted(set(MINORS) - {self.minor}, key=lambda minor: (abs(minor - self.minor), minor))
        return [Target(f"3.{minor}", self.architecture) for minor in minors]

    def uv_options(self) -> tuple[str, ...]:
        name = f"{_MACHINES[self.architecture]}-manylinux_2_{GLIBC_MINOR}"
        return ("--python-version", self.version, "--python-platform", name)

    def can_compile(self) -> bool:
        """Returns whether native extensions that the host builds are for this platform and version."""
        is_same_platform = sys.platform == "linux" and platform.machine() == _MACHINES[self.architecture]
        return is_same_platform and self.interpreter is not None

    def build_interpreter(self) -> str:
        """Returns the Python that runs the build scripts of source distributions."""
        return self.interpreter or sys.executable

    @functools.cached_property
    def interpreter(self) -> str | None:
        """The host's CPython of this version. pyenv's shims run only the versions that are selected."""
        name = f"python{self.version}"
        pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
        candidates = [sys.executable, shutil.which(name), *map(str, sorted(pyenv.glob(f"versions/3*/bin/{name}")))]
        for candidate in filter(None, candidates):
            if run(candidate, "-I", "-c", _PRINT_VERSION).stdout.strip() == f"cpython {self.version}":
                return candidate
        return None
