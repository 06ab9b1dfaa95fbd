"""The key derivation functions that `hashlib` has only with OpenSSL. Password hashing needs them."""

import hashlib
import struct
from importlib import import_module

_HEADER = struct.Struct("<II")
_DEFAULT_MAXMEM = 32 << 20


def install() -> None:
    # An extension module can be loaded only while the engine is built.
    import_module("_coracle_romix")
    vars(hashlib).update(pbkdf2_hmac=pbkdf2_hmac, scrypt=scrypt)


def pbkdf2_hmac(hash_name: str, password: bytes, salt: bytes, iterations: int, dklen: int | None = None) -> bytes:
    inner = hashlib.new(hash_name)
    outer = hashlib.new(hash_name)
    if dklen is None:
        dklen = outer.digest_size
    if iterations < 1:
        raise ValueError("iteration value must be greater than 0.")
    if dklen < 1:
        raise ValueError("key length must be greater than 0.")

    key = bytes(memoryview(password))
    if len(key) > inner.block_size:
        key = hashlib.new(hash_name, key).digest()
    key = key.ljust(inner.block_size, b"\0")
    inner.update(bytes(byte ^ 0x36 for byte in key))
    outer.update(bytes(byte ^ 0x5C for byte in key))

    derived = b""
    from_bytes = int.from_bytes
    while len(derived) < dklen:
        digest = bytes(memoryview(salt)) + (len(derived) // outer.digest_size + 1).to_bytes(4)
        block = 0
        for _ in range(iterations):
            first = inner.copy()
            first.update(digest)
            second = outer.copy()
            second.update(first.digest())
            digest = second.digest()
            block ^= from_bytes(digest)
        derived += block.to_bytes(outer.digest_size)
    return derived[:dklen]


def scrypt(password: bytes, *, salt: bytes, n: int, r: int, p: int, maxmem: int = 0, dklen: int = 64) -> bytes:
    size = 128 * r
    if n < 2 or n & (n - 1):
        raise ValueError("n must be a power of 2.")
    if r < 1 or p < 1 or size * (n + 2 + p) > (maxmem or _DEFAULT_MAXMEM):
        raise ValueError("Invalid parameter combination for n, r, p, maxmem.")

    romix = import_module("_coracle_romix").romix
    memory = bytearray(_HEADER.size + size * (n + 2))
    _HEADER.pack_into(memory, 0, n, size)
    blocks = pbkdf2_hmac("sha256", password, salt, 1, size * p)
    mixed = b""
    for start in range(0, len(blocks), size):
        memory[_HEADER.size : _HEADER.size + size] = blocks[start : start + size]
        romix(memory)
        mixed += memory[-2 * size : -size]
    return pbkdf2_hmac("sha256", password, mixed, 1, dklen)
