"""A read-only file system in the engine's memory, for the standard library and the dependencies.

It overlays the real one below `open` and `os`, so imports, package data, `importlib.metadata` and tracebacks need no
support of their own. Its files have no descriptors. This module must be installed before others bind those functions,
so it imports only what the interpreter has loaded at startup.
"""

import builtins
import io
import os
import stat
import sys
import time
import zlib

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import IO, Any, Self


class Overlay:
    """Compressed files and their directories, by absolute path."""

    def __init__(self) -> None:
        self.files: dict[str, tuple[int, bytes]] = {}
        self.directories: dict[str, list[str]] = {}
        self.mtime = int(time.time())

    def add_tree(self, source: str, target: str) -> None:
        """Copies the real directory `source` to `target`."""
        entries = [entry for entry in os.scandir(source) if entry.name != "__pycache__"]
        for entry in entries:
            if entry.is_dir():
                self.add_tree(entry.path, f"{target}/{entry.name}")
            else:
                with open(entry.path, "rb", buffering=0) as file:
                    self.add_file(f"{target}/{entry.name}", file.read())
        self.directories[target] = [entry.name for entry in entries]

    def add_file(self, path: str, content: bytes) -> None:
        """Adds a file without listing it in its directory."""
        self.files[path] = (len(content), zlib.compress(content, 3))

    def read(self, path: str) -> bytes:
        return zlib.decompress(self.files[path][1])

    def find(self, path: object) -> str | None:
        """Returns the normalised path, if the overlay has it."""
        if not isinstance(path, (str, bytes, os.PathLike)):
            return None
        name = os.path.normpath(os.fsdecode(path))
        return name if name in self.files or name in self.directories else None

    def install(self) -> None:
        """Replaces the functions that read the file system, also in the modules through which importlib calls them."""
        opener = _Dispatch(self, builtins.open, self.open)
        for module in ("builtins", "io", "_io"):
            vars(sys.modules[module])["open"] = opener

        for name in ("stat", "lstat", "listdir", "scandir", "access"):
            dispatch = _Dispatch(self, getattr(os, name), getattr(self, name))
            for module in ("os", "posix"):
                setattr(sys.modules[module], name, dispatch)

    def open(
        self,
        path: str,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        **_: object,
    ) -> "IO[Any]":
        if path in self.directories:
            raise IsADirectoryError(f"is a directory: {path!r}")
        if mode.strip("rbt"):
            raise PermissionError(f"read-only file system: {path!r}")

        content = io.BytesIO(self.read(path))
        content.name = path
        if "b" in mode:
            return content
        return io.TextIOWrapper(content, encoding or "utf-8", errors, newline)

    def stat(self, path: str, **_: object) -> os.stat_result:
        mode = stat.S_IFREG | 0o444 if path in self.files else stat.S_IFDIR | 0o555
        size = self.files[path][0] if path in self.files else 0
        nanoseconds = dict.fromkeys(("st_atime_ns", "st_mtime_ns", "st_ctime_ns"), self.mtime * 10**9)
        return os.stat_result((mode, abs(hash(path)), 0, 1, 0, 0, size, *[self.mtime] * 3), nanoseconds)

    lstat = stat

    def access(self, path: str, mode: int, **_: object) -> bool:
        return not mode & os.W_OK

    def listdir(self, path: str) -> list[str]:
        if path in self.files:
            raise NotADirectoryError(f"not a directory: {path!r}")
        return list(self.directories[path])

    def scandir(self, path: str) -> "_Scan":
        return _Scan(_Entry(self, path, name) for name in self.listdir(path))


class _Dispatch:
    """Calls `virtual` for the overlay's paths, and `real` for others. Like a built-in, it does not bind as a method."""

    def __init__(self, overlay: Overlay, real: "Callable[..., object]", virtual: "Callable[..., object]") -> None:
        self.overlay = overlay
        self.virtual = virtual
        self.__wrapped__ = real
        self.__name__ = real.__name__

    def __call__(self, *args: object, **kwargs: object) -> object:
        path = self.overlay.find(args[0] if args else kwargs.get("file") or kwargs.get("path"))
        if path is None:
            return self.__wrapped__(*args, **kwargs)
        return self.virtual(path, *args[1:], **{key: kwargs[key] for key in kwargs.keys() - {"file", "path"}})


class _Entry:
    """The counterpart of `os.DirEntry`."""

    def __init__(self, overlay: Overlay, directory: str, name: str) -> None:
        self.overlay = overlay
        self.name = name
        self.path = f"{directory}/{name}"

    def __fspath__(self) -> str:
        return self.path

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self.path in self.overlay.directories

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return self.path in self.overlay.files

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return self.overlay.stat(self.path)


class _Scan:
    """The iterator and context manager that `os.scandir` returns."""

    def __init__(self, entries: "Iterator[_Entry]") -> None:
        self.entries = entries

    def __iter__(self) -> "Self":
        return self

    def __next__(self) -> _Entry:
        return next(self.entries)

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.entries = iter(())
