"""Downloads a package's source distribution. pip and uv would also run its build backend."""

import hashlib
import io
import ssl
import tarfile
import urllib.request
from pathlib import Path, PurePosixPath

from .errors import BuildError
from .tools import Tools

_TIMEOUT_SECONDS = 60


def download(url: str, hashes: list[str], work: Path, tools: Tools) -> Path:
    """Returns the unpacked directory. If there are `hashes`, the archive must have one of them."""
    if not url:
        raise BuildError("has native code, and no source distribution to compile it from")
    try:
        with urllib.request.urlopen(url, timeout=_TIMEOUT_SECONDS, context=_tls_context(tools)) as response:
            archive = response.read()
    except OSError as error:
        raise BuildError(f"needs its source distribution, which failed to download: {error}") from None

    actual = f"sha256:{hashlib.sha256(archive).hexdigest()}"
    if hashes and actual not in hashes:
        raise BuildError(f"needs its source distribution, which has the unexpected hash {actual}")

    unpack(archive, work / "source")
    return work / "source"


def unpack(archive: bytes, directory: Path) -> None:
    """Writes the regular files, without their first directory. Python 3.10 has no extraction filters."""
    try:
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            for member in tar:
                path = directory.joinpath(*PurePosixPath(member.name).parts[1:]).resolve()
                if not path.is_relative_to(directory.resolve()):
                    raise tarfile.TarError(f"{member.name} is outside its directory")
                if member.isfile() and (content := tar.extractfile(member)):
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.write_bytes(content.read())
    except (tarfile.TarError, EOFError) as error:
        raise BuildError(f"has an invalid source distribution: {error}") from None


def _tls_context(tools: Tools) -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.load_verify_locations(tools.ca_bundle())
    return context
