"""The module that componentize-py imports at build time, before it takes the snapshot.

It mounts the adapter at /0, the dependencies at /1, and the build's plan, report and extensions at /2.
"""

import sys

from coracle_adapter.overlay import Overlay

sys.dont_write_bytecode = True

overlay = Overlay()
for source, target in (("/python", "/python"), ("/0", "/0"), ("/1", "/site-packages")):
    overlay.add_tree(source, target)
overlay.install()

sys.path[:] = ["/python", "/site-packages", "/0", "/world", "/bundled"]

# These imports must follow the overlay.
from coracle_adapter import preload  # noqa: E402
from coracle_adapter.exports import BufferedHandler, Handler, IncomingHandler, Run, WitWorld  # noqa: E402

__all__ = ["BufferedHandler", "Handler", "IncomingHandler", "Run", "WitWorld"]

preload.run(overlay, "/2")
