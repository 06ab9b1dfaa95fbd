"""Checks that the base image can load a binary that the host has built."""

import re
import struct

from .target import GLIBC_MINOR

MAGIC = b"\x7fELF"

# glibc, and the libraries that Python and apt need in every slim image.
_AVAILABLE = re.compile(
    r"ld-linux-.*|lib(c|m|dl|rt|util|pthread|resolv|gcc_s|stdc\+\+|z|bz2|lzma|uuid|sqlite3)\.so\.[\d.]+"
    r"|libcrypt\.so\.1|lib(ssl|crypto)\.so\.3|libffi\.so\.8"
)
_ELF64_LITTLE_ENDIAN = MAGIC + b"\x02\x01"
# e_shoff and e_shnum.
_FILE_HEADER = struct.Struct("<40xQ12xH")
# sh_type, sh_offset, sh_size and sh_link.
_SECTION_HEADER = struct.Struct("<4xI16xQQI20x")
_SHT_DYNAMIC = 6
_DT_NEEDED = 1


def missing_library(binary: bytes) -> str | None:
    if not binary.startswith(_ELF64_LITTLE_ENDIAN):
        return "another platform"

    newest = max(map(int, re.findall(rb"\0GLIBC_2\.(\d+)", binary)), default=0)
    if newest > GLIBC_MINOR:
        return f"glibc 2.{newest}"
    return next((name for name in needed_libraries(binary) if not _AVAILABLE.fullmatch(name)), None)


def needed_libraries(binary: bytes) -> list[str]:
    start, count = _FILE_HEADER.unpack_from(binary)
    sections = list(_SECTION_HEADER.iter_unpack(binary[start : start + count * _SECTION_HEADER.size]))

    names = []
    for kind, offset, size, link in sections:
        if kind != _SHT_DYNAMIC:
            continue
        _, strings, _, _ = sections[link]
        for tag, value in struct.iter_unpack("<qQ", binary[offset : offset + size]):
            if tag == _DT_NEEDED:
                names.append(binary[strings + value : binary.index(0, strings + value)].decode())
    return names
