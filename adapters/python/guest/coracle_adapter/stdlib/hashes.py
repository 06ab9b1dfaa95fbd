"""The key derivation functions that `hashlib` has only with OpenSSL. Password hashing needs them."""

import hashlib
import math
import struct
from importlib import import_module

_HEADER = struct.Struct("<II")
_DEFAULT_MAXMEM = 32 << 20

# FIPS 180-4 defines these as the first 32 fractional bits of roots of the first primes.
_PRIMES = [number for number in range(2, 312) if all(number % factor for factor in range(2, number))]
_SHA256_INITIAL_STATE = [int(math.sqrt(prime) % 1 * 2**32) for prime in _PRIMES[:8]]
_SHA256_ROUND_CONSTANTS = [int(math.cbrt(prime) % 1 * 2**32) for prime in _PRIMES]


def install() -> None:
    # An extension module can be loaded only while the engine is built.
    import_module("_coracle_kdf")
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
    inner_key = bytes(byte ^ 0x36 for byte in key)
    outer_key = bytes(byte ^ 0x5C for byte in key)
    inner.update(inner_key)
    outer.update(outer_key)

    def hmac(message: bytes) -> bytes:
        first = inner.copy()
        first.update(message)
        second = outer.copy()
        second.update(first.digest())
        return second.digest()

    derived = b""
    while len(derived) < dklen:
        digest = hmac(bytes(memoryview(salt)) + (len(derived) // outer.digest_size + 1).to_bytes(4))
        if outer.name == "sha256" and iterations > 1:
            derived += _iterate_sha256(inner_key, outer_key, digest, iterations - 1)
            continue

        block = int.from_bytes(digest)
        for _ in range(iterations - 1):
            digest = hmac(digest)
            block ^= int.from_bytes(digest)
        derived += block.to_bytes(outer.digest_size)
    return derived[:dklen]


def scrypt(password: bytes, *, salt: bytes, n: int, r: int, p: int, maxmem: int = 0, dklen: int = 64) -> bytes:
    size = 128 * r
    if n < 2 or n & (n - 1):
        raise ValueError("n must be a power of 2.")
    if r < 1 or p < 1 or size * (n + 2 + p) > (maxmem or _DEFAULT_MAXMEM):
        raise ValueError("Invalid parameter combination for n, r, p, maxmem.")

    romix = import_module("_coracle_kdf").romix
    memory = bytearray(_HEADER.size + size * (n + 2))
    _HEADER.pack_into(memory, 0, n, size)
    blocks = pbkdf2_hmac("sha256", password, salt, 1, size * p)
    mixed = b""
    for start in range(0, len(blocks), size):
        memory[_HEADER.size : _HEADER.size + size] = blocks[start : start + size]
        romix(memory)
        mixed += memory[-2 * size : -size]
    return pbkdf2_hmac("sha256", password, mixed, 1, dklen)


def _iterate_sha256(inner_key: bytes, outer_key: bytes, digest: bytes, count: int) -> bytes:
    # The message is a key block and a digest.
    padded = digest + b"\x80" + ((64 + 32) * 8).to_bytes(31)
    schedules = b"".join(block.ljust(256, b"\0") for block in (inner_key, outer_key, padded))
    words = (*_SHA256_ROUND_CONSTANTS, *struct.unpack(">192I", schedules), *_SHA256_INITIAL_STATE)
    memory = bytearray(struct.pack("<273I", *words, *struct.unpack(">8I", digest), count))
    import_module("_coracle_kdf").pbkdf2(memory)
    return struct.pack(">8I", *struct.unpack_from("<8I", memory, 4 * len(words)))
