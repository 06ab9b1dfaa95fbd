"""The action `install`: the content of /opt/python, installed once for each content of the project's manifests."""

import json
import re
from pathlib import Path

from .. import requirements
from ..cache import Cache, builder_digest, digest
from ..request import InstallRequest
from ..tools import Tools, index_settings, read_json

_INPUTS = (
    *("catalog", "coracle_django", "indexes", "installer", "locks", "requirements", "tools", "uv"),
    *(f"linux/{name}" for name in ("elf", "installer", "layout", "resolver", "target")),
    "linux/image/coracle_app",
)

# The requirements of each word of a command. uvicorn needs a second package for WebSockets.
_SERVERS = {
    "daphne": ["daphne"],
    # Later versions of gunicorn have no worker for it.
    "eventlet": ["eventlet", "gunicorn<26"],
    "gevent": ["gevent"],
    "granian": ["granian"],
    "gunicorn": ["gunicorn"],
    "hypercorn": ["hypercorn"],
    "uvicorn": ["uvicorn", "wsproto"],
    "uvicorn_worker": ["uvicorn-worker"],
    "uwsgi": ["uwsgi"],
    "waitress": ["waitress"],
    "fastapi run": ["fastapi-cli", "uvicorn", "wsproto"],
}


def install(request: InstallRequest) -> dict[str, object]:
    root = Path(request["project"])
    cache = Cache(Path(request["cache"]))
    servers = servers_of(request["command"])

    def fill(directory: Path) -> None:
        # An edit saves the imports of these modules.
        from .installer import Installer
        from .target import Target

        tools = Tools(cache)
        target = Target(request["version"], request["architecture"])
        warnings = Installer(root, directory, tools, target).install(requirements.read(root, tools.parse_toml), servers)
        (directory / "warnings.json").write_text(json.dumps(warnings))

    inputs = [request["version"], request["architecture"], *servers, *index_settings(), *requirements.inputs(root)]
    directory = cache.entry("linux-packages", digest([builder_digest(*_INPUTS), *inputs]), fill)
    return {"directory": str(directory / "python"), "warnings": read_json(directory / "warnings.json")}


def servers_of(command: str) -> list[str]:
    return sorted({line for word, lines in _SERVERS.items() if re.search(rf"\b{word}\b", command) for line in lines})
