"""Makes scratch space on a disk that the host can read and write (docs/spec/guest.md).

From the top: ext4, dm-crypt, dm-integrity, the disk. Both keys are random, and only the kernel keeps them.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path

from keyquorum_gpu_worker.guest.disks import Disk
from keyquorum_gpu_worker.guest.programs import BUSYBOX, run

SCRATCH = Path("/scratch")
_TAGS = Path("/run/scratch-tags")
_BLOCK, _TAG, _SECTOR, _MIB = 4096, 16, 512, 1 << 20
_BEFORE_TAGS = 16 * _MIB  # for dm-integrity's header and its unused journal
_TIMES_MEMORY = 16  # so the tags take at most a 16th of the memory
_MIN_FILES, _MAX_FILES = 1 << 17, 1 << 20


def mount_scratch(disk: Disk) -> int:
    """Overwrite the disk and mount it at :data:`SCRATCH`. Returns its size in MiB. Raises :class:`UnavailableError`."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    size = min(disk.size, _TIMES_MEMORY * memory) // _MIB * _MIB
    # The tags stay in memory. On the disk, the host could put back an older block together with its valid tag.
    checks = f"meta_device:{_memory_for_tags(disk.size, size)} block_size:{_BLOCK} journal_sectors:2048"
    checks += f" internal_hash:hmac(sha256):{secrets.token_hex(32)}"
    checked = _map("scratch-checked", size, f"integrity {disk.device} 0 {_TAG} D 4 {checks}")
    cipher = f"aes-xts-plain64 {secrets.token_hex(64)}"
    plain = _map("scratch", size, f"crypt {cipher} 0 {checked} 0 1 sector_size:{_BLOCK}")
    _format(plain, size)
    # dioread_lock: otherwise a write that the host lets fail would leave zeros in the file, which no tag protects.
    _run(BUSYBOX, "mount", "-t", "ext4", "-o", "nosuid,nodev,noatime,errors=panic,dioread_lock", plain, str(SCRATCH))
    return size // _MIB


def _memory_for_tags(disk_size: int, used_size: int) -> str:
    """A block device in memory. dm-integrity wants room for the whole disk, but only the used part gets pages."""
    with _TAGS.open("xb") as tags:
        os.fchmod(tags.fileno(), 0o600)
        tags.truncate(_BEFORE_TAGS + disk_size // _BLOCK * _TAG)
        os.posix_fallocate(tags.fileno(), 0, _BEFORE_TAGS + used_size // _BLOCK * _TAG)
    device = _run(BUSYBOX, "losetup", "-f").strip()
    _run(BUSYBOX, "losetup", device, str(_TAGS))
    _TAGS.unlink()
    return device


def _map(name: str, size: int, target: str) -> str:
    _run("/usr/sbin/dmsetup", "create", "--noudevsync", name, secret_input=f"0 {size // _SECTOR} {target}\n")
    # Without udev, only the kernel's own name exists.
    return "/dev/" + _run("/usr/sbin/dmsetup", "info", "-c", "--noheadings", "-o", "blkdevname", name).strip()


def _format(device: str, size: int) -> None:
    """A block that was never written has no valid tag. So all that ext4 may read is written first."""
    with open(device, "r+b") as file:
        for at in (0, size - _MIB):
            file.seek(at)
            file.write(bytes(_MIB))
    files = min(max(size >> 16, _MIN_FILES), _MAX_FILES)
    layout = ("-b", str(_BLOCK), "-m", "0", "-N", str(files), "-O", "encrypt,sparse_super2,^has_journal,^resize_inode")
    # A copy of the superblock is less than a block, so writing it would read the block first.
    more = "nodiscard,lazy_itable_init=0,num_backup_sb=0"
    _run("/usr/sbin/mke2fs", "-q", "-F", "-t", "ext4", *layout, "-E", more, device)


def _run(*command: str, secret_input: str = "") -> str:
    failure, next_step = "the scratch disk cannot be set up", "Attach a disk that can be written."
    return run(*command, failure=failure, next_step=next_step, secret_input=secret_input)
