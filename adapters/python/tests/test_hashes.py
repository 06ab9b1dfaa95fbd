"""Compares the key derivation functions with those of OpenSSL, which also stands in for the host."""

import hashlib
import unittest
from typing import Any
from unittest import mock

from fake_host import Err, crypto

from coracle_adapter.stdlib import hashes


def host_scrypt(password: bytes, salt: bytes, n: int, r: int, p: int, length: int) -> bytes:
    return hashlib.scrypt(password, salt=salt, n=n, r=r, p=p, dklen=length)


class HashesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.pbkdf2 = mock.Mock(side_effect=lambda digest, *rest: hashlib.pbkdf2_hmac(digest.name, *rest))
        self.enterContext(mock.patch.dict(vars(crypto), pbkdf2=self.pbkdf2, scrypt=host_scrypt))

    def test_pbkdf2_uses_the_host_for_its_digests(self) -> None:
        for arguments in (("sha1", b"", b"", 1, None), ("SHA256", b"key", b"salt", 2, 70)):
            self.assertEqual(hashes.pbkdf2_hmac(*arguments), hashlib.pbkdf2_hmac(*arguments))

        self.assertEqual(self.pbkdf2.call_count, 2)

    def test_pbkdf2_interprets_other_digests(self) -> None:
        for arguments in (("md5", b"", b"", 1, None), ("sha224", b"\xff" * 65, b"salt", 100, 70)):
            self.assertEqual(hashes.pbkdf2_hmac(*arguments), hashlib.pbkdf2_hmac(*arguments))

        self.pbkdf2.assert_not_called()

    def test_scrypt_matches_openssl(self) -> None:
        expected = hashlib.scrypt(b"password", salt=b"salt", n=16, r=3, p=2)

        self.assertEqual(hashes.scrypt(b"password", salt=b"salt", n=16, r=3, p=2), expected)

    def test_invalid_arguments_do_not_reach_the_host(self) -> None:
        cases: list[tuple[type[Exception], tuple[Any, ...]]] = [
            (TypeError, ("text", b"salt", 1)),
            (TypeError, (b"key", b"salt", 1.5)),
            (ValueError, (b"key", b"salt", 0)),
            (ValueError, (b"key", b"salt", 1, -1)),
            (OverflowError, (b"key", b"salt", 2**32)),
        ]
        for kind, arguments in cases:
            with self.subTest(arguments), self.assertRaises(kind):
                hashes.pbkdf2_hmac("sha256", *arguments)

        self.pbkdf2.assert_not_called()

    def test_scrypt_respects_maxmem(self) -> None:
        with self.assertRaisesRegex(ValueError, "maxmem"):
            hashes.scrypt(b"password", salt=b"salt", n=2**15, r=8, p=1)

    def test_error_of_the_host_is_a_value_error(self) -> None:
        self.pbkdf2.side_effect = Err(crypto.Error_LimitExceeded("too many iterations"))

        with self.assertRaisesRegex(ValueError, "too many iterations"):
            hashes.pbkdf2_hmac("sha256", b"key", b"salt", 2**30)
