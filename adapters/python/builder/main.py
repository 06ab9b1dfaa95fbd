"""The builder's entry point: reads the client's request from stdin, and writes the result to stdout."""

import importlib
import json
import sys
from pathlib import Path

# The module and function of each action. An edit waits for imports, so only one module is loaded.
_ACTIONS = {
    "wasm": ("builder.build", "build"),
    "check": ("builder.compatibility", "check"),
    "describe": ("builder.linux.describe", "describe"),
    "install": ("builder.linux.packages", "install"),
}


def main() -> dict[str, object]:
    if sys.hexversion < 0x030A0000:
        return {"error": f"building needs Python 3.10 or later, but {sys.executable} is {sys.version.split()[0]}"}

    # Otherwise each edit would compile the builder itself.
    request = json.load(sys.stdin.buffer)
    sys.pycache_prefix = str(Path(request["cache"], "bytecode", sys.implementation.cache_tag))
    sys.dont_write_bytecode = False

    # Isolated mode leaves the script's directory out of the path.
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
    from builder.errors import BuildError

    action = request.get("action") or "wasm"
    if action not in _ACTIONS:
        return {"error": f"the Python builder has no action {action!r}"}

    try:
        module, function = _ACTIONS[action]
        response: dict[str, object] = getattr(importlib.import_module(module), function)(request)
        return response
    except BuildError as error:
        return error.response()
    except OSError as error:
        return {"error": str(error)}


if __name__ == "__main__":
    json.dump(main(), sys.stdout)
