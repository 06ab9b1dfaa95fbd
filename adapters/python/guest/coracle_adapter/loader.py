"""Imports the app's source, once in each instance."""

import importlib
import importlib.util
import inspect
import json
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from .asgi import AsgiServer
from .wsgi import WsgiServer

APP_DIRECTORY = "/app"
# The builder writes this file.
CONFIG_PATH = "/coracle-app.json"

_LIBRARY_PATH = ["/python", "/site-packages"]


@dataclass(frozen=True)
class App:
    module: ModuleType
    server: WsgiServer | AsgiServer | None
    # The handlers that the configured triggers call.
    required_handlers: list[str]

    def handler(self, name: str) -> Callable[..., object]:
        handler: object = getattr(self.module, name, None)
        if not callable(handler):
            raise LookupError(f"failed to find the trigger's handler: {self.module.__file__} does not define {name}")
        return handler


def load() -> App:
    """Can be called again after it has failed."""
    config = _enter_project()
    module = _import(config["module"], config["file"])
    if config["expression"] is None:
        return App(module, None, config["handlers"])
    return App(module, create_server(eval(config["expression"], vars(module))), config["handlers"])


def prepare_task() -> None:
    """Makes the project's modules importable, without importing any."""
    config = _enter_project()

    # `.flaskenv` is not deployed. Flask finds an app in the module by itself, but not every factory.
    target = config["module"] or config["file"]
    expression = config["expression"] or ""
    os.environ.setdefault("FLASK_APP", f"{target}:{expression}" if expression.endswith(")") else target)


def _enter_project() -> Any:
    """Returns the builder's configuration."""
    with open(CONFIG_PATH, encoding="utf-8") as file:
        config = json.load(file)

    os.chdir(APP_DIRECTORY)
    sys.argv[:] = [config["file"]]
    sys.path[:] = [*config["path"], *_LIBRARY_PATH, os.path.dirname(config["file"])]
    _evict_shadowed_modules(config["top_level"])
    return config


def create_server(app: Any) -> WsgiServer | AsgiServer:
    """Accepts a WSGI app, an ASGI app, or a factory of either that needs no arguments."""
    if (inspect.isfunction(app) or inspect.ismethod(app)) and _is_factory(app):
        app = app()
    if not callable(app):
        raise TypeError(f"failed to load the app: {app!r} is not a WSGI or ASGI app; set build.entry in coracle.toml")

    function = app if inspect.isroutine(app) or inspect.isclass(app) else type(app).__call__
    if inspect.iscoroutinefunction(function) or _required_arguments(app) == 3:
        return AsgiServer(app)
    return WsgiServer(app)


def _is_factory(function: Callable[..., object]) -> bool:
    parameters = inspect.signature(function).parameters.values()
    return _required_arguments(function) == 0 and all(p.kind is not p.VAR_POSITIONAL for p in parameters)


def _required_arguments(function: Callable[..., object]) -> int:
    parameters = inspect.signature(function).parameters.values()
    return sum(p.default is p.empty and p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD) for p in parameters)


def _evict_shadowed_modules(top_level: list[str]) -> None:
    """Lets the app's `secrets.py` hide the pre-imported module, and discards the modules of a failed attempt."""
    shadowed = {name for name in top_level if name in sys.modules and name not in sys.builtin_module_names}
    if shadowed:
        for name in [name for name in sys.modules if name.partition(".")[0] in shadowed]:
            del sys.modules[name]


def _import(name: str | None, path: str) -> ModuleType:
    if name is not None:
        return importlib.import_module(name)

    # A package hides the script, as app/ hides app.py.
    spec = importlib.util.spec_from_file_location("__app__", path)
    assert spec is not None and spec.loader is not None, "the path ends in .py"
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
