"""Stands in for `_ssl`, so that the standard `ssl` module imports.

The runtime makes the TLS connections of `wasi:http`. A context therefore only records settings, and `check` rejects
those that the runtime would not honour.
"""

import functools
import os
from typing import NoReturn

# urllib3 warns about any other name, and rejects older versions.
OPENSSL_VERSION = "OpenSSL 3.0.0 (API only; the runtime implements TLS)"
OPENSSL_VERSION_INFO = _OPENSSL_API_VERSION = (3, 0, 0, 0, 0)
OPENSSL_VERSION_NUMBER = 0x30000000
_DEFAULT_CIPHERS = "DEFAULT"

HAS_ALPN = HAS_ECDH = HAS_NEVER_CHECK_COMMON_NAME = HAS_SNI = HAS_TLSv1_2 = HAS_TLSv1_3 = True
HAS_NPN = HAS_PHA = HAS_PSK = HAS_SSLv2 = HAS_SSLv3 = HAS_TLSv1 = HAS_TLSv1_1 = HAS_TLS_UNIQUE = False
HOSTFLAG_NEVER_CHECK_SUBJECT = 0x20

CERT_NONE, CERT_OPTIONAL, CERT_REQUIRED = range(3)
PROTOCOL_TLS, PROTOCOL_TLSv1, PROTOCOL_TLSv1_1, PROTOCOL_TLSv1_2 = range(2, 6)
PROTOCOL_TLS_CLIENT, PROTOCOL_TLS_SERVER = range(16, 18)
PROTO_MINIMUM_SUPPORTED, PROTO_MAXIMUM_SUPPORTED = range(-2, 0)
PROTO_SSLv3, PROTO_TLSv1, PROTO_TLSv1_1, PROTO_TLSv1_2, PROTO_TLSv1_3 = range(0x300, 0x305)
OP_NO_SSLv3, OP_NO_TLSv1, OP_NO_TLSv1_2, OP_NO_TLSv1_1, OP_NO_TLSv1_3 = (1 << bit for bit in range(25, 30))
OP_ALL = OP_NO_SSLv2 = 0
OP_NO_TICKET = 0x4000
OP_NO_COMPRESSION = 0x20000
VERIFY_DEFAULT = 0
VERIFY_X509_STRICT = 0x20
VERIFY_X509_PARTIAL_CHAIN = 0x80000
SSL_ERROR_SSL, SSL_ERROR_WANT_READ, SSL_ERROR_WANT_WRITE = range(1, 4)
SSL_ERROR_EOF = 8
ALERT_DESCRIPTION_HANDSHAKE_FAILURE = 40

# A file with this many certificates is a package's copy of the public CAs, as in certifi, botocore or stripe.
_PUBLIC_BUNDLE_CERTIFICATES = 50

_ADD_A_CA = "mount the server's CA or self-signed certificate in /etc/ssl/certs, and use the default verification"


class SSLError(OSError):
    def __str__(self) -> str:
        return self.strerror or super().__str__()


class SSLCertVerificationError(SSLError, ValueError): ...


class SSLEOFError(SSLError): ...


class SSLSyscallError(SSLError): ...


class SSLWantReadError(SSLError): ...


class SSLWantWriteError(SSLError): ...


class SSLZeroReturnError(SSLError): ...


class MemoryBIO: ...


class SSLSession: ...


class _SSLContext:
    """`ssl.SSLContext` overrides most attributes as properties that call these descriptors."""

    __slots__ = (
        "_host_flags",
        "ca_locations",
        "check_hostname",
        "has_client_certificate",
        "maximum_version",
        "minimum_version",
        "options",
        "protocol",
        "verify_flags",
        "verify_mode",
    )

    ca_locations: list[object]
    check_hostname: bool
    has_client_certificate: bool
    verify_mode: int
    post_handshake_auth = None
    keylog_filename = None

    def __new__(cls, protocol: int) -> "_SSLContext":
        context = super().__new__(cls)
        is_client = protocol == PROTOCOL_TLS_CLIENT
        defaults = {
            "_host_flags": 0,
            "ca_locations": [],
            "check_hostname": is_client,
            "has_client_certificate": False,
            "maximum_version": PROTO_MAXIMUM_SUPPORTED,
            "minimum_version": PROTO_TLSv1_2,
            "options": OP_ALL,
            "protocol": protocol,
            "verify_flags": VERIFY_DEFAULT,
            "verify_mode": CERT_REQUIRED if is_client else CERT_NONE,
        }
        for name, value in defaults.items():
            vars(_SSLContext)[name].__set__(context, value)
        return context

    def load_verify_locations(self, cafile: object = None, capath: object = None, cadata: object = None) -> None:
        self.ca_locations += [cafile, capath, cadata]

    def load_cert_chain(self, certfile: object, keyfile: object = None, password: object = None) -> None:
        self.has_client_certificate = True

    def set_default_verify_paths(self) -> None:
        """The runtime always trusts its default CAs."""

    def set_ciphers(self, ciphers: str) -> None:
        """The runtime offers only AEAD ciphers with forward secrecy."""

    def _set_alpn_protocols(self, protocols: bytes) -> None:
        """The runtime negotiates the version of HTTP."""

    def _wrap_socket(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise SSLError("failed to start TLS: only HTTPS is available, with urllib, http.client, requests or httpx")

    _wrap_bio = _wrap_socket


def check(*, verifies: bool, ca_locations: list[object], has_client_certificate: bool) -> None:
    """Raises `SSLError` for a setting that the runtime would not honour."""
    if not verifies:
        raise SSLError(f"failed to connect: certificate verification cannot be turned off; {_ADD_A_CA}")
    if not all(_is_trusted_by_default(location) for location in ca_locations if location):
        raise SSLError(f"failed to connect: the app cannot choose its CAs; {_ADD_A_CA}")
    if has_client_certificate:
        raise SSLError(
            "failed to connect: the app cannot load a client certificate; name its directory in the Pod annotation "
            "coracle.dev/client-certificates instead"
        )


def check_context(context: _SSLContext) -> None:
    check(
        verifies=context.verify_mode != CERT_NONE,
        ca_locations=context.ca_locations,
        has_client_certificate=context.has_client_certificate,
    )


def _is_trusted_by_default(location: object) -> bool:
    if not isinstance(location, (str, os.PathLike)):
        return False
    path = os.fspath(location)
    return path in (os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR")) or _is_public_bundle(path)


@functools.cache
def _is_public_bundle(path: str) -> bool:
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return file.read().count(b"-----BEGIN CERTIFICATE-----") >= _PUBLIC_BUNDLE_CERTIFICATES


def txt2obj(oid: str, name: bool = False) -> tuple[int, str, str, str]:
    """Knows the two members of `ssl.Purpose`."""
    return {
        "1.3.6.1.5.5.7.3.1": (129, "serverAuth", "TLS Web Server Authentication", oid),
        "1.3.6.1.5.5.7.3.2": (130, "clientAuth", "TLS Web Client Authentication", oid),
    }[oid]


def get_default_verify_paths() -> tuple[str, str, str, str]:
    return "SSL_CERT_FILE", "/etc/ssl/cert.pem", "SSL_CERT_DIR", "/etc/ssl/certs"


def _needs_openssl(*_args: object) -> NoReturn:
    raise NotImplementedError("this function of the ssl module needs OpenSSL")


nid2obj = RAND_add = RAND_status = _needs_openssl
RAND_bytes = os.urandom
