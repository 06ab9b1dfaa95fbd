"""Lets a Django project that is set up for `runserver`, or for a host that runs `collectstatic`, work in a Pod.

The builder copies this module into the engine, and into Linux images, where it must run on Python 3.7. There a .pth
file calls `install` in every process. It changes only processes that create a request handler.
"""

from __future__ import annotations

import importlib
import os
import sys

# Importing `typing` would slow the start of every process.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# No request from outside the Pod has these hosts.
LOCAL_HOSTS = frozenset(["", "localhost", ".localhost", "127.0.0.1", "0.0.0.0", "[::1]", "::1", "testserver"])

_HANDLERS = "django.core.handlers.base"
_MIDDLEWARE = f"{__name__}.static_files"


def install() -> None:
    sys.meta_path.insert(0, _HandlerFinder())


class _HandlerFinder:
    """Patches Django's handler when its module is imported."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        if name != _HANDLERS:
            return None
        spec = importlib.import_module("importlib.machinery").PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module: Any) -> None:
            execute(module)
            load_middleware = module.BaseHandler.load_middleware

            def configure_and_load(*arguments: object, **options: object) -> None:
                _configure(module.settings)
                load_middleware(*arguments, **options)

            module.BaseHandler.load_middleware = configure_and_load

        spec.loader.exec_module = execute_and_patch
        return spec


def _configure(settings: Any) -> None:
    if LOCAL_HOSTS.issuperset(settings.ALLOWED_HOSTS):
        print("coracle: ALLOWED_HOSTS has no public host, so every host is allowed", file=sys.stderr)
        settings.ALLOWED_HOSTS = ["*"]

    has_static_files = _django("apps").apps.is_installed("django.contrib.staticfiles") and settings.STATIC_URL
    if not has_static_files or settings.MIDDLEWARE is None or _MIDDLEWARE in settings.MIDDLEWARE:
        return

    # WhiteNoise serves the files that have been collected, so it comes first.
    middleware = list(settings.MIDDLEWARE)
    position = max((index + 1 for index, name in enumerate(middleware) if name.startswith("whitenoise.")), default=0)
    settings.MIDDLEWARE = [*middleware[:position], _MIDDLEWARE, *middleware[position:]]

    # Hashed names exist only after `collectstatic`. Without its manifest, every page that names a file would fail.
    storages = _django("contrib.staticfiles.storage")
    storage = storages.staticfiles_storage
    if settings.STATIC_URL.startswith("/") and isinstance(storage, storages.ManifestStaticFilesStorage):
        if not storage.hashed_files or position == 0:
            storage._wrapped = storages.StaticFilesStorage()


def static_files(get_response: Any) -> Any:
    """Serves the files that `collectstatic` would copy. It validates by content, because an image's times are fixed."""
    prefix = _django("conf").settings.STATIC_URL
    find = _django("contrib.staticfiles.finders").find
    guess_type = importlib.import_module("mimetypes").guess_type
    cache = _django("utils.cache")

    def respond(request: Any) -> Any:
        name = request.path[len(prefix) :]
        is_hidden = "/." in f"/{name}"
        is_static = request.method in ("GET", "HEAD") and request.path.startswith(prefix) and not is_hidden
        path = find(name) if is_static else None
        if not path or not os.path.isfile(path):
            return None

        with open(path, "rb") as file:
            response = _django("http").HttpResponse(file.read(), guess_type(path)[0] or "application/octet-stream")
        response["Cache-Control"] = "no-cache"
        cache.set_response_etag(response)
        return cache.get_conditional_response(request, etag=response.get("ETag"), response=response)

    def middleware(request: Any) -> Any:
        return respond(request) or get_response(request)

    async def async_middleware(request: Any) -> Any:
        return respond(request) or await get_response(request)

    return async_middleware if importlib.import_module("inspect").iscoroutinefunction(get_response) else middleware


# Otherwise an ASGI app would need a thread for each request.
vars(static_files).update(async_capable=True)


def _django(module: str) -> Any:
    return importlib.import_module(f"django.{module}")
