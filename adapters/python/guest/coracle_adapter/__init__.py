"""The guest side of the Python adapter, which serves a WSGI or ASGI app as a component."""
