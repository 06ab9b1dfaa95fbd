"""The key derivation functions that `hashlib` has only with OpenSSL. Password hashing needs them."""

import hashlib
import hmac
import operator
from collections.abc import Callable

from componentize_py_types import Err
from wit_world.imports import operations as host

_DEFAULT_MAXMEM = 32 << 20
_INT_MAX = 2**31 - 1


def install() -> None:
    vars(hashlib).update(pbkdf2_hmac=pbkdf2_hmac, scrypt=scrypt)


def pbkdf2_hmac(hash_name: str, password: bytes, salt: bytes, iterations: int, dklen: int | None = None) -> bytes:
    digest = hashlib.new(hash_name)
    password = bytes(memoryview(password))
    salt = bytes(memoryview(salt))
    iterations = _positive("iteration value", iterations)
    length = _positive("key length", digest.digest_size if dklen is None else dklen)

    algorithm = host.Hash.__members__.get(digest.name.upper())
    if algorithm is None:
        return _interpreted_pbkdf2(hmac.new(password, digestmod=hash_name), salt, iterations, length)
    return _call(host.pbkdf2, algorithm, password, salt, iterations, length)


def scrypt(password: bytes, *, salt: bytes, n: int, r: int, p: int, maxmem: int = 0, dklen: int = 64) -> bytes:
    n = _positive("n", n)
    r = _positive("r", r)
    p = _positive("p", p)
    if n < 2 or n & (n - 1):
        raise ValueError("n must be a power of 2.")
    if 128 * r * (n + 2 + p) > (maxmem or _DEFAULT_MAXMEM):
        raise ValueError("Invalid parameter combination for n, r, p, maxmem.")

    return _call(host.scrypt, bytes(memoryview(password)), bytes(memoryview(salt)), n, r, p, _positive("dklen", dklen))


def _positive(name: str, value: int) -> int:
    """The bindings trap on a value that does not fit its WIT type."""
    value = operator.index(value)
    if value < 1:
        raise ValueError(f"{name} must be greater than 0.")
    if value > _INT_MAX:
        raise OverflowError(f"{name} is too great.")
    return value


def _call(function: Callable[..., bytes], *arguments: object) -> bytes:
    try:
        return function(*arguments)
    except Err as error:
        raise ValueError(f"failed to derive a key: {error.value.value}") from None


def _interpreted_pbkdf2(keyed: hmac.HMAC, salt: bytes, iterations: int, length: int) -> bytes:
    derived = b""
    while len(derived) < length:
        message = salt + (len(derived) // keyed.digest_size + 1).to_bytes(4)
        block = 0
        for _ in range(iterations):
            mac = keyed.copy()
            mac.update(message)
            message = mac.digest()
            block ^= int.from_bytes(message)
        derived += block.to_bytes(keyed.digest_size)
    return derived[:length]
