"""Installs the dependencies once for each content of the project's manifests."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from . import requirements
from .cache import Cache, builder_digest, digest
from .tools import Tools, read_json


@dataclass
class Installed:
    directory: Path = Path()
    # Identifies the files, which different manifests can share.
    digest: str = ""
    # The name and version of the package that provides each top-level module.
    owners: dict[str, str] = field(default_factory=dict)
    # The packages' native modules, which are removed.
    binaries: list[str] = field(default_factory=list)
    # The reason why each declared package that is not installed was left out.
    omitted: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def install(root: Path, cache: Cache, tools: Tools) -> Installed:
    def fill(directory: Path) -> None:
        # An edit saves the imports of this module.
        from .installer import Installer

        installed = Installer(root, directory, tools).install(requirements.read(root, tools.parse_toml))
        (directory / "installed.json").write_text(json.dumps({**asdict(installed), "directory": None}))

    key = digest([builder_digest("catalog", "installer", "packages", "requirements"), *requirements.inputs(root)])
    directory = cache.entry("packages", key, fill)
    return Installed(**{**read_json(directory / "installed.json"), "directory": directory / "site-packages"})
