"""Imports the extension modules that the builder has compiled, and componentize-py has linked into the engine."""

import os
import sys
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from importlib.util import spec_from_file_location

# `dlopen` knows each module's library by its path at build time, and reads no file.
libraries: dict[str, str] = {}


def install(directory: str) -> None:
    """The files in `directory` are named MODULE.abi3.so, whatever their ABI."""
    libraries.update({name.removesuffix(".abi3.so"): f"{directory}/{name}" for name in os.listdir(directory)})
    if libraries:
        # A directory of type stubs can have the module's name, and would be found as a namespace package.
        sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        library = libraries.get(name)
        return spec_from_file_location(name, library, loader=ExtensionFileLoader(name, library)) if library else None
