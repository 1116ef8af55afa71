"""Writes an EFI system partition: a FAT32 file system whose only file is the program that UEFI starts by default.

It has no dates and no random numbers. A cluster is one sector.
"""

from __future__ import annotations

import struct

_SECTOR = 512
_RESERVED = 32
_MIN_CLUSTERS = 1 << 17  # a file system with fewer than 65,525 is not FAT32
_END_OF_CHAIN = 0x0FFFFFFF
_FOLDER, _FILE = 0x10, 0x20
_ROOT, _EFI, _BOOT, _PROGRAM = 2, 3, 4, 5  # their first clusters
_DATE = 0x21  # 1 January 1980, the first day that FAT knows


def system_partition(program: bytes) -> bytes:
    """The file system, in whole MiB, with ``program`` as EFI/BOOT/BOOTX64.EFI."""
    last = _PROGRAM + (len(program) - 1) // _SECTOR
    chains = (0x0FFFFFF8, *[_END_OF_CHAIN] * (_PROGRAM - 1), *range(_PROGRAM + 1, last + 1), _END_OF_CHAIN)
    sectors = (max(_MIN_CLUSTERS, 2 * last) // 2048 + 1) * 2048
    table_sectors = sectors * 4 // _SECTOR
    table = struct.pack(f"<{len(chains)}I", *chains).ljust(table_sectors * _SECTOR, b"\0")
    folders = (
        _entry("EFI", _FOLDER, _EFI),
        _entry(".", _FOLDER, _EFI) + _entry("..", _FOLDER, 0) + _entry("BOOT", _FOLDER, _BOOT),
        _entry(".", _FOLDER, _BOOT)
        + _entry("..", _FOLDER, _EFI)
        + _entry("BOOTX64 EFI", _FILE, _PROGRAM, len(program)),
    )
    start = _first_sectors(sectors, table_sectors).ljust(6 * _SECTOR, b"\0")
    reserved = (2 * start).ljust(_RESERVED * _SECTOR, b"\0")  # the copy is at sector 6
    parts = (reserved, table, table, *(each.ljust(_SECTOR, b"\0") for each in folders), program)
    return b"".join(parts).ljust(sectors * _SECTOR, b"\0")


def _first_sectors(sectors: int, table_sectors: int) -> bytes:
    """The boot sector, and the sector that says that the free space is unknown."""
    boot = struct.pack(
        "<3s8sHBHB4xB2xHH4xI", b"\xeb\x58\x90", b"MSWIN4.1", _SECTOR, 1, _RESERVED, 2, 0xF8, 32, 64, sectors
    )
    boot += struct.pack("<I4xIHH12xBxB4x11s8s", table_sectors, _ROOT, 1, 6, 0x80, 0x29, b"NO NAME    ", b"FAT32   ")
    free_space = struct.pack("<4s480x4sii14x", b"RRaA", b"rrAa", -1, -1)
    return b"".join(each.ljust(_SECTOR - 2, b"\0") + b"\x55\xaa" for each in (boot, free_space))


def _entry(name: str, kind: int, cluster: int, size: int = 0) -> bytes:
    return struct.pack("<11sB4xHH4xHHI", name.ljust(11).encode(), kind, _DATE, _DATE, _DATE, cluster, size)
