"""Provides `coracle_app:app` for an app that a server cannot simply import.

`CORACLE_APP` is `MODULE:EXPRESSION` or `FILE:EXPRESSION`. With `CORACLE_RUN_MAIN`, the module's `__main__` block runs
up to the call that would start a development server.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import functools
import importlib
import importlib.util
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType

# The module, the class if any, and the function.
_SERVERS = ("flask.Flask.run", "flask_socketio.SocketIO.run", "uvicorn.run", "waitress.serve")


class _ServerStart(BaseException):
    """Ends the `__main__` block. The code after the server's call is for its shutdown."""


class _Interceptor:
    """Replaces a server's function. A module can keep its own reference to that, so the behaviour is switched."""

    is_in_main = False

    def __call__(self, *_arguments: object, **_options: object) -> None:
        if self.is_in_main:
            raise _ServerStart


def __getattr__(name: str) -> object:
    if name != "app":
        raise AttributeError(name)
    globals()[name] = load(os.environ["CORACLE_APP"], runs_main=bool(os.environ.get("CORACLE_RUN_MAIN")))
    return globals()[name]


def load(target: str, *, runs_main: bool) -> object:
    location, _, expression = target.partition(":")
    # `runserver` does this before it imports the routes of Channels, and many depend on that.
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        _outside_event_loop(importlib.import_module("django").setup)

    interceptor = _Interceptor()
    with _replace_servers(interceptor):
        module = _import_file(location) if location.endswith(".py") else importlib.import_module(location)
        if runs_main:
            interceptor.is_in_main = True
            _outside_event_loop(functools.partial(_run_main, module))
    return eval(expression, vars(module))


def _import_file(path: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location("coracle_script", os.path.abspath(path))
    assert spec and spec.loader
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _run_main(module: ModuleType) -> None:
    path = str(module.__file__)
    tree = ast.parse(Path(path).read_bytes(), path)
    blocks = [node for node in tree.body if isinstance(node, ast.If) and "'__main__'" in ast.dump(node.test)]
    tree.body = [statement for block in blocks if "NotEq" not in ast.dump(block.test) for statement in block.body]

    arguments = sys.argv
    sys.argv = [path]
    try:
        with contextlib.suppress(_ServerStart):
            exec(compile(tree, path, "exec", dont_inherit=True), vars(module))
    finally:
        sys.argv = arguments


def _outside_event_loop(function: Callable[[], object]) -> None:
    """uvicorn imports the app in its event loop, where `asyncio.run` and Django's queries fail."""
    if asyncio._get_running_loop() is None:
        function()
        return
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function).result()


@contextlib.contextmanager
def _replace_servers(replacement: object) -> Iterator[None]:
    with contextlib.ExitStack() as originals:
        for server in _SERVERS:
            package, *classes, function = server.split(".")
            if importlib.util.find_spec(package):
                owner = functools.reduce(getattr, classes, importlib.import_module(package))
                originals.callback(setattr, owner, function, getattr(owner, function))
                setattr(owner, function, replacement)
        yield
