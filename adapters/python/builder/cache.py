"""The cache that all projects share. Builds run concurrently, and can be interrupted."""

import hashlib
import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path


class Cache:
    def __init__(self, root: Path) -> None:
        self.root = root

    def entry(self, kind: str, key: str, fill: Callable[[Path], None]) -> Path:
        """Returns the entry's directory. If it is missing, `fill` receives an empty one, which is then renamed."""
        directory = self.root / kind / key
        if not directory.is_dir():
            staging = directory.with_name(f"tmp-{os.urandom(6).hex()}")
            staging.mkdir(parents=True)
            try:
                fill(staging)
                staging.rename(directory)
            except OSError:
                if not directory.is_dir():
                    raise
            finally:
                shutil.rmtree(staging, ignore_errors=True)

        # The client prunes entries by their modification time.
        os.utime(directory)
        return directory


def digest(parts: Iterable[str | bytes]) -> str:
    result = hashlib.sha256()
    for part in parts:
        result.update(hashlib.sha256(part.encode() if isinstance(part, str) else part).digest())
    return result.hexdigest()[:20]


def builder_digest(*names: str) -> str:
    """Returns the digest of some of the builder's own modules, for the key of what they produce."""
    return digest((Path(__file__).parent / f"{name}.py").read_bytes() for name in names)


def write_atomically(path: Path, content: bytes) -> None:
    staging = path.with_name(f"{path.name}.{os.getpid()}")
    staging.write_bytes(content)
    staging.replace(path)
