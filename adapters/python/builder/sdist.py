"""Downloads a package's source distribution. pip and uv would also run its build backend."""

import hashlib
import io
import re
import ssl
import tarfile
import urllib.request
from pathlib import Path, PurePosixPath

from . import requirements
from .errors import BuildError
from .tools import GUEST_PYTHON, Tools

_TIMEOUT_SECONDS = 60


def download(pin: str, root: Path, work: Path, tools: Tools) -> Path:
    """Uses the indexes of the project in `root`, and returns the unpacked directory."""
    options = requirements.read(root, tools.parse_toml).options
    (work / "pin.txt").write_text("\n".join([*options, pin.partition(" --hash")[0]]), "utf-8")
    arguments = ("--no-deps", "--format", "pylock.toml", "--python-version", GUEST_PYTHON)
    result = tools.uv("compile", work / "pin.txt", *arguments, cwd=root)
    if result.returncode != 0:
        raise BuildError(f"needs its source distribution, which uv failed to find:\n{result.stderr.strip()}")

    sdist = tools.parse_toml(result.stdout)["packages"][0].get("sdist")
    if not sdist:
        raise BuildError("has native code, and no source distribution to compile it from")
    try:
        url = sdist.get("url") or (root / sdist["path"]).resolve().as_uri()
        with urllib.request.urlopen(url, timeout=_TIMEOUT_SECONDS, context=_tls_context(tools)) as response:
            archive = response.read()
    except OSError as error:
        raise BuildError(f"needs its source distribution, which failed to download: {error}") from None

    # The project's own hashes take precedence over that of the index.
    listed = sdist.get("hashes", {}).get("sha256")
    expected = re.findall(r"--hash[= ]sha256:(\w+)", pin) or ([listed] if listed else [])
    actual = hashlib.sha256(archive).hexdigest()
    if expected and actual not in expected:
        raise BuildError(f"needs its source distribution, which has the unexpected hash sha256:{actual}")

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
