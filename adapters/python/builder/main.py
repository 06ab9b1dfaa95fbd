"""The builder's entry point: reads the client's request from stdin, and writes the result to stdout."""

import json
import sys
from pathlib import Path


def main() -> dict[str, object]:
    if sys.hexversion < 0x030A0000:
        return {"error": f"building needs Python 3.10 or later, but {sys.executable} is {sys.version.split()[0]}"}

    # Otherwise each edit would compile the builder itself.
    request = json.load(sys.stdin.buffer)
    sys.pycache_prefix = str(Path(request["cache"], "bytecode", sys.implementation.cache_tag))
    sys.dont_write_bytecode = False

    # Isolated mode leaves the script's directory out of the path.
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
    from builder.build import build
    from builder.errors import BuildError

    try:
        return build(request)
    except BuildError as error:
        return {"error": str(error), "unsupported": error.is_unsupported}
    except OSError as error:
        return {"error": str(error)}


if __name__ == "__main__":
    json.dump(main(), sys.stdout)
