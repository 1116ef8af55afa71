"""Tells the machine's disks apart by their contents. Clouds choose serial numbers and device names themselves."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path

from keyquorum_core.errors import Reason, StateError
from keyquorum_gpu_worker.guest.volume import FIRST_BYTES, MAX_VOLUME, SERIAL, Volume

ROOT_NAME = "keyquorum-root"
"""The name of the partition with the root file system, or the serial number of its virtio disk."""
_MIN_SCRATCH = 1 << 30


@dataclass(frozen=True, slots=True)
class Disk:
    device: Path
    size: int
    """Bytes."""
    is_volume: bool
    is_image: bool


def attached(root: Path = Path("/")) -> list[Disk]:
    """The disks that can be read, without loop devices and the like."""
    disks = []
    for link in sorted(root.glob("sys/block/*/device")):
        with contextlib.suppress(OSError):  # such as an empty drive
            disks.append(_disk(link.parent, root / "dev" / link.parent.name))
    return disks


def read_volume(disks: list[Disk]) -> Volume:
    """Raises :class:`StateError` unless exactly one disk is a volume, and the errors of :meth:`Volume.parse`."""
    volumes = [each.device for each in disks if each.is_volume]
    if len(volumes) != 1:
        raise StateError(
            Reason.STATE if volumes else Reason.NOT_FOUND,
            f"the machine has {len(volumes) or 'no'} configuration volumes",
            next_step="Attach one disk with the output of `python -m deploy.guest volume`.",
        )
    with volumes[0].open("rb") as device:
        return Volume.parse(device.read(MAX_VOLUME))


def largest_spare(disks: list[Disk]) -> Disk:
    """The disk for scratch space. Raises :class:`StateError` if there is none."""
    spare = [each for each in disks if not each.is_volume and not each.is_image and each.size >= _MIN_SCRATCH]
    if not spare:
        raise StateError(
            Reason.NOT_FOUND,
            "the machine has no scratch disk",
            next_step="Attach a disk of at least 1 GiB, or bind the image without --scratch-disk.",
        )
    return max(spare, key=lambda each: each.size)


def _disk(folder: Path, device: Path) -> Disk:
    serial = (folder / "serial").read_bytes() if (folder / "serial").exists() else b""
    partitions = [line for each in folder.glob(f"{folder.name}*/uevent") for line in each.read_bytes().splitlines()]
    with device.open("rb") as file:
        start = file.read(len(FIRST_BYTES))
    return Disk(
        device=device,
        size=int((folder / "size").read_text()) * 512,
        is_volume=start == FIRST_BYTES or serial == SERIAL.encode(),
        is_image=f"PARTNAME={ROOT_NAME}".encode() in partitions or serial == ROOT_NAME.encode(),
    )
