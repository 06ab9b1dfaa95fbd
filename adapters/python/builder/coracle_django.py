"""Lets a Django project that is set up for `runserver`, or for a host that runs `collectstatic`, work in a Pod.

The builder copies this module into the engine, and into Linux images, where it must run on Python 3.7. There a .pth
file calls `install` in every process. It changes only processes that set up Django.
"""

from __future__ import annotations

import importlib
import os
import sys

# Importing `typing` would slow the start of every process.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

# No request from outside the Pod has these hosts.
_LOCAL_HOSTS = frozenset(["", "localhost", ".localhost", "127.0.0.1", "0.0.0.0", "[::1]", "::1", "testserver"])
# Patterns of ALLOWED_HOSTS that match IP addresses. Neither the Pod's IP nor those of all nodes are known in advance.
_PRIVATE_IPS = "private-ips.coracle.invalid"
_PUBLIC_IPS = "public-ips.coracle.invalid"

# The client sets these to the host names of the app's Ingress and Service, separated by commas.
_INGRESS_HOSTS = "CORACLE_INGRESS_HOSTS"
_SERVICE_HOSTS = "CORACLE_SERVICE_HOSTS"
# With the value 1, DEBUG is as the settings have it.
_KEEP_DEBUG = "CORACLE_DJANGO_DEBUG"

_MIDDLEWARE = f"{__name__}.static_files"


def install() -> None:
    sys.meta_path.insert(0, _PatchingFinder())


class _PatchingFinder:
    """Patches Django's modules when they are imported."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        spec = name in _PATCHES and importlib.import_module("importlib.machinery").PathFinder.find_spec(name, path)
        if not spec or not spec.loader:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module: Any) -> None:
            execute(module)
            _PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


def _patch_setup(django: Any) -> None:
    setup = django.setup

    def configure_and_set_up(*arguments: object, **options: object) -> None:
        settings = _django("conf").settings
        _disable_debug(settings)
        _allow_own_hosts(settings)
        setup(*arguments, **options)
        _log_errors()

    django.setup = configure_and_set_up


def _patch_host_matching(http: Any) -> None:
    """Channels checks the origin of a WebSocket with the same function."""
    is_same_domain = http.is_same_domain

    def matches(host: str, pattern: str) -> bool:
        if pattern not in (_PRIVATE_IPS, _PUBLIC_IPS):
            return bool(is_same_domain(host, pattern))
        try:
            address = importlib.import_module("ipaddress").ip_address(str(host).strip("[]"))
        except ValueError:
            return False
        return bool(address.is_global == (pattern == _PUBLIC_IPS))

    http.is_same_domain = matches


def _patch_handler(base: Any) -> None:
    load_middleware = base.BaseHandler.load_middleware

    def configure_and_load(*arguments: object, **options: object) -> None:
        _serve_static_files(base.settings)
        load_middleware(*arguments, **options)

    base.BaseHandler.load_middleware = configure_and_load


_PATCHES: dict[str, Callable[[Any], None]] = {
    "django": _patch_setup,
    "django.core.handlers.base": _patch_handler,
    "django.utils.http": _patch_host_matching,
}


def _disable_debug(settings: Any) -> None:
    if not settings.DEBUG or os.environ.get(_KEEP_DEBUG) == "1":
        return
    settings.DEBUG = False
    # Without DEBUG, `static(MEDIA_URL, ...)` would drop the project's route to its uploads.
    _django("conf.urls.static").settings = importlib.import_module("types").SimpleNamespace(DEBUG=True)


def _allow_own_hosts(settings: Any) -> None:
    # Django itself rejects a string.
    if not isinstance(settings.ALLOWED_HOSTS, (list, tuple)) or _PRIVATE_IPS in settings.ALLOWED_HOSTS:
        return

    hosts = [*settings.ALLOWED_HOSTS, *os.environ.get(_INGRESS_HOSTS, "").split(",")]
    # An app without a host name is reached at the IP of a node. Otherwise that could only be an attacker's server.
    if _LOCAL_HOSTS.issuperset(hosts):
        hosts.append(_PUBLIC_IPS)
    hosts += [*os.environ.get(_SERVICE_HOSTS, "").split(","), ".localhost", _PRIVATE_IPS]
    settings.ALLOWED_HOSTS = [host for host in hosts if host]


def _log_errors() -> None:
    """Without DEBUG, Django's default configuration only mails tracebacks and rejected hosts to the administrators."""
    logging = importlib.import_module("logging")
    for name in ("django.request", "django.security.DisallowedHost"):
        logger = ancestor = logging.getLogger(name)
        logger.disabled = False
        handlers = list(logger.handlers)
        while ancestor.propagate and ancestor.parent:
            ancestor = ancestor.parent
            handlers += ancestor.handlers

        record = logging.makeLogRecord({"name": name, "levelno": logging.ERROR})
        consoles = [handler for handler in handlers if getattr(handler, "stream", None) in (sys.stdout, sys.stderr)]
        if not any(handler.filter(record) for handler in consoles):
            console = logging.StreamHandler()
            console.setLevel(logging.ERROR)
            logger.addHandler(console)


def _serve_static_files(settings: Any) -> None:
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
