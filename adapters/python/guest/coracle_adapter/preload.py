"""Imports and compiles the dependencies at build time, so that instances start quickly."""

import importlib
import importlib.util
import inspect
import json
import marshal
import mimetypes
import os
import pkgutil
import sys
import traceback
import warnings

from . import clients, compat, extensions, snapshot, sqlite, stdlib
from .overlay import Overlay

# Other modules of the standard library are compiled when a container first imports them.
_STDLIB = """
    _strptime argparse base64 calendar configparser csv decimal email.parser encodings.ascii encodings.idna
    encodings.latin_1 encodings.unicode_escape encodings.utf_8_sig getpass glob hashlib hmac html http.cookies
    importlib.metadata importlib.resources logging.config logging.handlers pathlib secrets shutil sqlite3 string
    tempfile textwrap urllib.request uuid zoneinfo
"""

# Modules that most users of a package need, but that the package does not import.
_SUBMODULES = {
    "anyio": "_backends._asyncio to_thread",
    "django": "contrib.admin core.asgi core.wsgi db.migrations db.models shortcuts template.defaulttags views.generic",
    "flask": "json.tag views",
    "jinja2": "debug ext",
    "sqlalchemy": "dialects.sqlite ext.declarative orm",
    "starlette": "applications middleware.cors responses staticfiles templating",
    "werkzeug": "middleware.proxy_fix security",
}

_COMPILE_BUDGET_BYTES = 6 * 1024 * 1024
_RARELY_IMPORTED = {"test", "tests", "testing", "locale", "gis", "postgres", "postgresql", "mysql", "mssql", "oracle"}
# The header of a hash-based .pyc file that is not checked against its source (PEP 552).
_PYC_HEADER = importlib.util.MAGIC_NUMBER + (1).to_bytes(4, "little") + bytes(8)


def run(overlay: Overlay, directory: str) -> None:
    """Imports the packages of `plan.json`, and writes the importable names and the failures to `report.json`."""
    with open(f"{directory}/plan.json", encoding="utf-8") as file:
        packages: list[str] = json.load(file)

    stdlib.install()
    clients.install()
    sqlite.install()
    compat.install()
    extensions.install(f"{directory}/extensions")
    if os.path.isdir("/site-packages/django"):
        importlib.import_module("coracle_django").install()
    for name in _STDLIB.split():
        importlib.import_module(name)
    mimetypes.init()

    # componentize-py fails after 10 kB of output.
    show_warning = warnings.showwarning
    warnings.showwarning = lambda *_: None
    failures = {name: failure for name in packages if (failure := _import_package(name, directory))}
    # Instances add the bytecode of other modules, and of the app, to the container's root file system.
    sys.pycache_prefix = "/.pycache"
    _compile(overlay, [name for name in packages if name in sys.modules])
    warnings.showwarning = show_warning

    available = {name.partition(".")[0] for name in sys.modules} | set(sys.builtin_module_names)
    available.update(module.name for module in pkgutil.iter_modules(["/python"]))
    available.update(name.removesuffix(".py") for name in os.listdir("/site-packages"))
    with open(f"{directory}/report.json", "w", encoding="utf-8") as file:
        json.dump({"available": sorted(available), "failures": failures}, file)

    sys.dont_write_bytecode = False
    snapshot.freeze()


def _import_package(name: str, directory: str) -> dict[str, object] | None:
    """Returns the description of a failure."""
    # After a trap, this file names the package.
    with open(f"{directory}/importing", "w", encoding="utf-8") as file:
        file.write(name)

    with snapshot.record_import():
        error = _try_import(name)
        if error is None:
            for submodule in _SUBMODULES.get(name, "").split():
                _try_import(f"{name}.{submodule}")
    os.remove(f"{directory}/importing")
    if error is None:
        return None

    paths = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    importers = [path.split("/")[2].removesuffix(".py") for path in paths if path.startswith("/site-packages/")]
    return {
        "error": f"{type(error).__name__}: {error}",
        "missing": _missing_module(error),
        "importers": list(dict.fromkeys(importers)),
    }


def _try_import(name: str) -> BaseException | None:
    try:
        importlib.import_module(name)
    except BaseException as error:
        return error
    return None


def _missing_module(error: BaseException | None) -> str | None:
    if isinstance(error, ModuleNotFoundError) and error.name:
        return error.name
    if isinstance(error, ImportError) and (name := getattr(error, "name_from", None)) and name.startswith("_"):
        return f"{error.name}.{name}"
    return _missing_module(error.__context__) if error else None


def _compile(overlay: Overlay, packages: list[str]) -> None:
    """Compiles the modules that are not imported yet, shallow ones first."""
    # Lazy modules run code on access to any attribute, even `__dict__`.
    imported = {inspect.getattr_static(module, "__file__", None) for module in sys.modules.values()}
    prefixes = tuple(f"/site-packages/{name}/" for name in packages)
    paths = [path for path in overlay.files if path.endswith(".py") and path.startswith(prefixes)]

    budget = _COMPILE_BUDGET_BYTES
    for path in sorted(paths, key=lambda path: (path.count("/"), path)):
        size = overlay.files[path][0]
        if path in imported or size > budget or not _RARELY_IMPORTED.isdisjoint(path.split("/")):
            continue
        budget -= size
        try:
            code = compile(overlay.read(path), path, "exec", dont_inherit=True)
        except (SyntaxError, ValueError):
            continue  # An import of the module reports it.
        overlay.add_file(importlib.util.cache_from_source(path), _PYC_HEADER + marshal.dumps(code))
