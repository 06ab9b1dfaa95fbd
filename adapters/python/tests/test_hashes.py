"""Runs kdf.wat in wasmtime, and compares the derived keys with those of OpenSSL."""

import hashlib
import sys
import unittest
from pathlib import Path
from unittest import mock

import fake_host  # noqa: F401
import wasmtime

from coracle_adapter.stdlib import hashes

# The module's own data is at address 0.
_ARGUMENT = 1024
_PAGES = 32


class Extension:
    """Stands in for `_coracle_kdf`. A Python object is represented by the address of its bytes."""

    def __init__(self) -> None:
        store = self._store = wasmtime.Store()
        i32 = wasmtime.ValType.i32()
        self._memory = wasmtime.Memory(store, wasmtime.MemoryType(wasmtime.Limits(_PAGES, None)))
        table_type = wasmtime.TableType(wasmtime.ValType.funcref(), wasmtime.Limits(2, None))
        self._table = wasmtime.Table(store, table_type, None)
        base = wasmtime.Global(store, wasmtime.GlobalType(i32, False), 0)
        identity = wasmtime.Func(store, wasmtime.FuncType([i32], [i32]), lambda address: address)
        create = wasmtime.Func(store, wasmtime.FuncType([i32, i32], [i32]), lambda address, _: address)

        module = wasmtime.Module.from_file(store.engine, Path(hashes.__file__).with_name("kdf.wat"))
        wasmtime.Instance(store, module, [self._memory, self._table, base, base, identity, create, identity])

    def romix(self, argument: bytearray) -> None:
        self._call(0, argument)

    def pbkdf2(self, argument: bytearray) -> None:
        self._call(1, argument)

    def _call(self, index: int, argument: bytearray) -> None:
        function = self._table.get(self._store, index)
        assert isinstance(function, wasmtime.Func)
        self._memory.write(self._store, argument, _ARGUMENT)
        function(self._store, 0, _ARGUMENT)
        argument[:] = self._memory.read(self._store, _ARGUMENT, _ARGUMENT + len(argument))


class HashesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(sys.modules, _coracle_kdf=Extension()))

    def test_pbkdf2_matches_openssl(self) -> None:
        for arguments in (
            ("sha256", b"", b"", 1, None),
            ("sha256", b"password", b"salt", 2, None),
            ("sha256", b"\xff" * 65, b"salt", 1000, 70),
            ("sha512", b"password", b"salt", 3, 100),
        ):
            with self.subTest(arguments):
                self.assertEqual(hashes.pbkdf2_hmac(*arguments), hashlib.pbkdf2_hmac(*arguments))

    def test_scrypt_matches_openssl(self) -> None:
        for n, r, p in ((2, 1, 1), (16, 3, 2), (1024, 8, 1)):
            with self.subTest(n=n, r=r, p=p):
                expected = hashlib.scrypt(b"password", salt=b"salt", n=n, r=r, p=p)

                self.assertEqual(hashes.scrypt(b"password", salt=b"salt", n=n, r=r, p=p), expected)
