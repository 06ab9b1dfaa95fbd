"""Turns uv's target directory into a user base (PEP 370) that does not depend on the host."""

import re
import shutil
from importlib.metadata import distributions
from pathlib import Path

from ..tools import progress, run
from .target import Target

_PREFIX = "/opt/python"
_IMAGE_MODULES = Path(__file__).with_name("image")

_SHEBANG = b"#!/usr/bin/env python3\n"
# uv starts the interpreter through sh if its path is long or has spaces.
_HOST_SHEBANG = re.compile(rb"\A#!(/bin/sh\n'''exec'.*\n' '''|.*python.*)\n")
_SCRIPT = "import sys\n\nfrom {module} import {name}\n\nif __name__ == '__main__':\n    sys.exit({function}())\n"
# These have the host's paths, times, or the checksums of its scripts.
_HOST_METADATA = ("RECORD", "direct_url.json", "uv_build.json", "uv_cache.json")


def finish(prefix: Path, site: Path, target: Target) -> None:
    write_scripts(prefix / "bin", site)
    (site / ".lock").unlink(missing_ok=True)
    for name in _HOST_METADATA:
        for path in site.glob(f"*.dist-info/{name}"):
            path.unlink()

    shutil.copyfile(_IMAGE_MODULES / "coracle_app.py", site / "coracle_app.py")
    if (site / "django").is_dir():
        shutil.copyfile(Path(__file__).parent.with_name("coracle_django.py"), site / "coracle_django.py")
        (site / "coracle_django.pth").write_bytes(b"import coracle_django; coracle_django.install()\n")
    if (site / "pymysql").is_dir() and not (site / "MySQLdb").exists():
        (site / "MySQLdb.py").write_bytes(b"import pymysql\n\npymysql.install_as_MySQLdb()\n")

    if target.interpreter:
        _compile_bytecode(target.interpreter, site, f"{_PREFIX}/{site.relative_to(prefix).as_posix()}")


def write_scripts(directory: Path, site: Path) -> None:
    scripts = {}
    for installed in (site / "bin", site / "Scripts"):
        for path in installed.glob("*"):
            if path.is_file() and path.suffix != ".exe":
                scripts[path.name] = _HOST_SHEBANG.sub(_SHEBANG, path.read_bytes())
        shutil.rmtree(installed, ignore_errors=True)

    # On Windows, uv writes entry points as executables.
    for distribution in distributions(path=[str(site)]):
        for point in distribution.entry_points.select(group="console_scripts"):
            function = point.attr or ""
            source = _SCRIPT.format(module=point.module, name=function.partition(".")[0], function=function)
            scripts[point.name] = _SHEBANG + source.encode()

    directory.mkdir()
    for name, content in scripts.items():
        path = directory / Path(name).name
        path.write_bytes(content)
        path.chmod(0o755)


def _compile_bytecode(interpreter: str, site: Path, path_in_image: str) -> None:
    """Ignores errors, because packages include templates and Python 2 files."""
    progress("Compiling the dependencies to bytecode")
    options = ("-qq", "-f", "-j0", "--invalidation-mode", "unchecked-hash", "-d", path_in_image)
    env = {"PYTHONHASHSEED": "0", "PYTHONPYCACHEPREFIX": "", "PYTHONOPTIMIZE": "", "PYTHONPATH": ""}
    run(interpreter, "-S", "-B", "-m", "compileall", *options, site, cwd=site.parent, env=env)
