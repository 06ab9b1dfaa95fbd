"""Accommodates apps that were written for an older Python, or that start a server of their own."""

import ast
import asyncio
import collections
import collections.abc
import importlib.util
import inspect
import pkgutil
import sys
from collections.abc import Awaitable, Callable, Iterable
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from . import hooks

# The builder does not install these servers. Apps import them to call one function.
_SERVER_FUNCTIONS = {"uvicorn": "run", "waitress": "serve"}


def install() -> None:
    """Restores the removed names that Flask 1.0 to 2.2, Werkzeug, Jinja, their extensions and Starlette use."""
    vars(ast).update(Str=_constant_class(str), Num=_constant_class(int, float, complex))
    for field in ("s", "n"):
        setattr(ast.Constant, field, property(lambda node: node.value))
    vars(pkgutil).update(get_loader=_get_loader, find_loader=_get_loader)
    vars(inspect).update(getargspec=_getargspec)
    vars(asyncio).update(wait=_wait)
    for name in ("Callable", "Iterable", "Mapping", "MutableMapping", "MutableSet", "Sequence"):
        setattr(collections, name, getattr(collections.abc, name))
    sys.meta_path.append(_LegacyFinderUpgrade())

    for name, function in _SERVER_FUNCTIONS.items():
        module = sys.modules[name] = ModuleType(name)
        setattr(module, function, _do_not_serve)

    # A module-level `app.run()` must return at once.
    hooks.after_import("flask", lambda module: setattr(module.Flask, "run", _do_not_serve))
    hooks.after_import("quart", lambda module: setattr(module.Quart, "run", _do_not_serve))
    hooks.after_import("bottle", lambda module: setattr(module, "run", _do_not_serve))
    hooks.after_import("werkzeug.serving", lambda module: setattr(module, "run_simple", _do_not_serve))


class _LegacyFinderUpgrade:
    """Adds `find_spec` to the finders after it that have only `find_module`, as in six 1.15 and urllib3 1.25."""

    def find_spec(self, name: str, path: object, target: object = None) -> None:
        for kind in map(type, sys.meta_path):
            if hasattr(kind, "find_module") and not hasattr(kind, "find_spec"):
                setattr(kind, "find_spec", _find_legacy_spec)  # noqa: B010


def _find_legacy_spec(finder: Any, name: str, path: object, target: object = None) -> ModuleSpec | None:
    loader = finder.find_module(name, path)
    return importlib.util.spec_from_loader(name, loader) if loader else None


def _do_not_serve(*_args: object, **_kwargs: object) -> None:
    """The runtime is the server."""


async def _wait(fs: Iterable[Awaitable[object]], **options: Any) -> Any:
    """Accepts coroutines, as before Python 3.11. Starlette 0.13 and 0.14 pass them for each streamed response."""
    return await asyncio.tasks.wait([asyncio.ensure_future(awaitable) for awaitable in fs], **options)


def _constant_class(*kinds: type) -> type:
    class Meta(type):
        def __call__(cls, *args: str, s: str | None = None, n: int | None = None) -> ast.Constant:
            return ast.Constant(args[0] if args else n if s is None else s)

        def __instancecheck__(cls, node: object) -> bool:
            return isinstance(node, ast.Constant) and type(node.value) in kinds

    return Meta("Constant", (), {})


def _get_loader(name: str) -> Loader | None:
    try:
        spec = importlib.util.find_spec(name)
    except ValueError:
        return None
    return spec.loader if spec else None


_ArgSpec = collections.namedtuple("_ArgSpec", "args varargs keywords defaults")


def _getargspec(function: Callable[..., object]) -> _ArgSpec:
    return _ArgSpec(*inspect.getfullargspec(function)[:4])
