"""Installs the dependencies once for each content of the project's manifests."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TypedDict

from . import requirements
from .cache import Cache, builder_digest, digest
from .tools import Tools, index_settings, read_json

NATIVE_CODE = "has native code, which cannot run in WebAssembly"


class RustExtension(TypedDict):
    """A package's only native module, if it uses PyO3."""

    # The name and version.
    package: str
    # The URL of the source distribution in the wheel's index, or "".
    sdist: str
    # The permitted hashes of that file, as ALGORITHM:DIGEST.
    hashes: list[str]
    # Identifies the wheel's binary.
    checksum: str
    # The version that the wheel was built for. With the stable ABI, that is the oldest that it supports.
    python: str
    is_abi3: bool
    # The major and minor version of PyO3.
    pyo3: list[int]
    # The top-level modules that may import it, directly or not.
    importers: list[str]


@dataclass
class Installed:
    directory: Path = Path()
    # Identifies the files, which different manifests can share.
    digest: str = ""
    # The name and version of the package that provides each top-level module.
    owners: dict[str, str] = field(default_factory=dict)
    # The native modules that can be compiled for WASI. Like all binaries, they are not in the directory.
    extensions: dict[str, RustExtension] = field(default_factory=dict)
    # Why each other native module is missing, as a predicate of its package.
    unavailable: dict[str, str] = field(default_factory=dict)
    # The reason why each declared package that is not installed was left out.
    omitted: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def install(root: Path, cache: Cache, tools: Tools) -> Installed:
    def fill(directory: Path) -> None:
        # An edit saves the imports of this module.
        from .installer import Installer

        installed = Installer(root, directory, tools).install(requirements.read(root, tools.parse_toml))
        (directory / "installed.json").write_text(json.dumps({**asdict(installed), "directory": None}))

    version = builder_digest("catalog", "extensions", "indexes", "installer", "locks", "packages", "requirements", "uv")
    key = digest([version, *index_settings(), *requirements.inputs(root)])
    directory = cache.entry("packages", key, fill)
    return Installed(**{**read_json(directory / "installed.json"), "directory": directory / "site-packages"})
