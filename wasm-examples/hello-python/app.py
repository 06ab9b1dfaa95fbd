"""A Flask app. Any WSGI or ASGI app with pure-Python dependencies works."""

from flask import Flask, Response, request

app = Flask(__name__)


@app.get("/")
def hello() -> Response:
    name = request.args.get("name", "world")
    return Response(f"Hello from Python, {name}\n", mimetype="text/plain")
