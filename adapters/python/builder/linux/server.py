"""Derives the command that serves an app. It starts one process, as the development servers do, so globals work."""

import posixpath
import re
import shlex
from collections.abc import Callable
from dataclasses import replace

from .. import checks, django_settings, entry, state
from ..entry import Entry
from ..errors import BuildError
from ..project import Module, Project
from ..requirements import name_of, read_text

_ASGI_FRAMEWORKS = {"blacksheep", "channels", "fastapi", "litestar", "quart", "sanic", "starlette"}
_WSGI_FRAMEWORKS = {"bottle", "django", "flask", "pyramid"}
_ASGI_SOURCE = re.compile(r"(?m)^async def (app|application)\(|\b(get_asgi_application|ASGIApp|WsgiToAsgi|asgi\.App)\(")
_SOCKET_IO_WRAPPER = re.compile(r"(?m)^(\w+) = socketio\.[AW]SGIApp\([^)]*\bapp\b")
# The calls that `image/coracle_app.py` intercepts.
_DEVELOPMENT_SERVER = r"(\w*app\w*|socket_?io|sio|uvicorn)\.run\("
_DESTRUCTIVE_CALL = re.compile(r"(drop|reset)(_\w+)?|remove|unlink|rmtree")

_THREADS = 8
# Each WebSocket occupies a thread.
_WEBSOCKET_THREADS = 100


class Server:
    def __init__(
        self, project: Project, app: Entry, modules: list[Module], dependencies: Callable[[], list[str]]
    ) -> None:
        self._project = project
        self._app = app
        self._modules = modules
        self._dependencies = dependencies
        self._source = read_text(project.root / app.file)
        self._imported = {statement.module.partition(".")[0] for module in modules for statement in module.external}
        self.skipped: list[dict[str, str]] = []

    def command(self, *, is_entry_fixed: bool) -> str:
        """Returns one simple command, which can follow `exec`."""
        app = self._app
        channels = None if is_entry_fixed else self._channels_entry()
        if not is_entry_fixed and (wrapper := _SOCKET_IO_WRAPPER.search(self._source)):
            app = replace(app, expression=wrapper[1])
        app = channels or app
        if app.expression is None:
            raise BuildError(f"{app.file} has only trigger handlers, which need the Wasm target")

        is_asgi = channels is not None or self._is_asgi()
        runs_main = self._runs_main()
        starts_on_import = re.search(f"(?m)^{_DEVELOPMENT_SERVER}", self._source)
        is_plain = re.fullmatch(r"\w+(\(\))?", app.expression)

        target = f"{app.module or app.file}:{app.expression}"
        env = self._working_directory() if is_asgi else []
        if runs_main or starts_on_import or channels or not is_plain or app.module is None:
            env += [f"CORACLE_APP={target}", *(["CORACLE_RUN_MAIN=1"] if runs_main else [])]
            target = "coracle_app:app"

        prefix = f"env {shlex.join(env)} " if env else ""
        if is_asgi:
            factory = " --factory" if target.endswith("()") else ""
            return f"{prefix}uvicorn {shlex.quote(target.removesuffix('()'))}{factory} --host 0.0.0.0 --port $PORT"
        return f"{prefix}gunicorn {shlex.quote(target)} --bind 0.0.0.0:$PORT --workers 1 {self._worker()} --timeout 0"

    def _channels_entry(self) -> Entry | None:
        setting = django_settings.find(self._project, self._modules, "ASGI_APPLICATION")
        path = setting.literal() if setting else None
        if not isinstance(path, str):
            return None
        return entry.from_module(self._project, ":".join(path.rsplit(".", 1)), self._app)

    def _is_asgi(self) -> bool:
        if _ASGI_SOURCE.search(self._source):
            return True

        # The first module that imports a framework is the closest to the entry.
        for module in self._modules:
            imported = {statement.module.partition(".")[0] for statement in module.external}
            if imported & (_ASGI_FRAMEWORKS | _WSGI_FRAMEWORKS):
                return bool(imported & _ASGI_FRAMEWORKS)
        return posixpath.basename(self._app.file) == "asgi.py"

    def _runs_main(self) -> bool:
        """Returns whether the `__main__` block prepares the app, and then starts a server that can be intercepted."""
        setup = self._project.summary(self._app.file).main_setup
        if not setup:
            return False

        # A restart must not delete data.
        called = state.with_callees({name.removesuffix("()").rpartition(".")[2] for name in setup}, self._modules)
        deletes = any(_DESTRUCTIVE_CALL.fullmatch(name) for name in called)
        is_destructive = deletes or any(state.drops(self._project, called, self._modules))
        is_interceptable = self._imported & {"flask", "fastapi", "starlette"}
        if is_interceptable and not is_destructive and re.search(rf"\b{_DEVELOPMENT_SERVER}", self._source):
            return True

        self.skipped = checks.skipped_main(self._project, self._app)
        return False

    def _working_directory(self) -> list[str]:
        """Returns the options of `env` for an app whose templates or static files are relative to a subdirectory."""
        root = self._project.root
        for path in re.findall(r"""\bdirectory=["']([^"'/][^"']*)""", self._source):
            for directory in ("", *self._app.search_path()):
                if (root / directory / path).is_dir():
                    return ["-C", directory] if directory else []
        return []

    def _worker(self) -> str:
        if "aiohttp" in self._imported and "web.Application(" in self._source:
            return "--worker-class aiohttp.GunicornWebWorker"
        if not self._imported & {"flask_socketio", "socketio"}:
            return f"--threads {_WEBSOCKET_THREADS if 'flask_sock' in self._imported else _THREADS}"

        # Unless the app sets a mode, Socket.IO uses the first of these packages that is installed.
        code = "\n".join(read_text(self._project.root / module.file) for module in self._modules)
        modes = re.findall(r"""async_mode\s*=\s*["'](\w+)""", code)
        installed = set(map(name_of, self._dependencies()))
        if "eventlet" in (modes or installed):
            return "--worker-class eventlet"
        if "gevent-websocket" in installed and "threading" not in modes:
            return "--worker-class geventwebsocket.gunicorn.workers.GeventWebSocketWorker"
        if "gevent" in (modes or installed):
            return "--worker-class gevent"
        return f"--threads {_WEBSOCKET_THREADS}"
