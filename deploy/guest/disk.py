"""Writes the UEFI disk: a GUID partition table, the EFI system partition, and the root file system."""

from __future__ import annotations

import struct
import uuid
import zlib
from pathlib import Path

from deploy.guest.fat import system_partition
from keyquorum_gpu_worker.guest.disks import ROOT_NAME

_SECTOR = 512
_MIB, _GIB = 1 << 20, 1 << 30
_SYSTEM = uuid.UUID("c12a7328-f81f-11d2-ba4b-00a0c93ec93b")
_LINUX_DATA = uuid.UUID("0fc63daf-8483-4772-8e79-3d69d8477de4")
_DISK = uuid.UUID("7b0c5a1e-52d4-4c0b-9f6e-6b6579717275")  # fixed, because the firmware measures the table
_ENTRIES, _ENTRY_BYTES = 128, 128
_TABLE_SECTORS = _ENTRIES * _ENTRY_BYTES // _SECTOR


def write_disk(path: Path, program: bytes, root: bytes) -> None:
    """Write a sparse file of whole GiB, which is a size that all clouds import. ``root`` has whole sectors."""
    with path.open("wb") as disk:
        table, at = b"", _MIB
        for name, kind, data in (("EFI system", _SYSTEM, system_partition(program)), (ROOT_NAME, _LINUX_DATA, root)):
            place = (at // _SECTOR, (at + len(data)) // _SECTOR - 1)
            names = (kind.bytes_le, uuid.uuid5(_DISK, name).bytes_le)
            table += struct.pack("<16s16sQQ8x72s", *names, *place, name.encode("utf-16-le"))
            disk.seek(at)
            disk.write(data)
            at += len(data) + -len(data) % _MIB
        table = table.ljust(_TABLE_SECTORS * _SECTOR, b"\0")
        last = (at // _GIB + 1) * _GIB // _SECTOR - 1
        disk.seek(0)
        disk.write(_protective_record(last) + _header(table, last, own=1, other=last, table_at=2) + table)
        disk.seek((last - _TABLE_SECTORS) * _SECTOR)
        disk.write(table + _header(table, last, own=last, other=1, table_at=last - _TABLE_SECTORS))


def _protective_record(last: int) -> bytes:
    return struct.pack("<446x8sII48x2s", b"\0\0\x02\0\xee\xff\xff\xff", 1, last, b"\x55\xaa")


def _header(table: bytes, last: int, *, own: int, other: int, table_at: int) -> bytes:
    usable = (2 + _TABLE_SECTORS, last - _TABLE_SECTORS - 1)
    header = bytearray(struct.pack("<8sII8xQQQQ16s", b"EFI PART", 0x10000, 92, own, other, *usable, _DISK.bytes_le))
    header += struct.pack("<QIII", table_at, _ENTRIES, _ENTRY_BYTES, zlib.crc32(table))
    struct.pack_into("<I", header, 16, zlib.crc32(header))
    return bytes(header).ljust(_SECTOR, b"\0")
