"""Undoes the effects of importing dependencies at build time."""

import functools
import gc
import os
import random
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from . import extensions

# For each import, in order: the environment variables that it read, and the packages that it loaded.
_imports: list[tuple[set[str], set[str]]] = []
_generators: list[random.Random] = []


@contextmanager
def record_import() -> Iterator[None]:
    variables: set[str] = set()

    class RecordingEnviron(os._Environ[str]):
        def __getitem__(self, key: str) -> str:
            variables.add(key)
            return super().__getitem__(key)

    before = set(sys.modules)
    os.environ.__class__ = RecordingEnviron
    # The C library would keep the build's handle of the network. urllib3 creates a socket to detect IPv6.
    create_socket = socket.socket.__init__
    socket.socket.__init__ = _reject_socket  # type: ignore[method-assign]
    try:
        yield
    finally:
        socket.socket.__init__ = create_socket  # type: ignore[method-assign]
        os.environ.__class__ = os._Environ
        packages = {name for name in sys.modules.keys() - before if "." not in name} - sys.stdlib_module_names
        _imports.append((variables, packages))


def _reject_socket(*_args: object, **_kwargs: object) -> None:
    raise OSError("failed to create a socket: the build has no network")


def freeze() -> None:
    """Keeps the collector away from the snapshot's objects, so that instances share their pages."""
    sys.path_importer_cache.clear()
    gc.collect()
    _generators.extend(item for item in gc.get_objects() if type(item) is random.Random)
    gc.freeze()


@functools.cache
def resume() -> None:
    """Runs once in each instance, when componentize-py has filled `os.environ`."""
    for generator in _generators:
        generator.seed()
    if "TZ" in os.environ:
        time.tzset()

    # A package that missed one of the app's variables is imported again, and so are those that may refer to it.
    stale: set[str] = set()
    for variables, packages in _imports:
        if stale or any(name in os.environ for name in variables):
            stale |= packages
    # An extension keeps its state, and with it references to its package.
    stale -= {module.partition(".")[0] for module in extensions.libraries}
    if stale:
        for name in [name for name in sys.modules if name.partition(".")[0] in stale]:
            del sys.modules[name]
