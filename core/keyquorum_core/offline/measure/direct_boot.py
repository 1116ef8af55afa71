"""The values that edk2 and Linux's EFI stub measure when QEMU boots a kernel without a boot loader."""

from __future__ import annotations

import hashlib

from keyquorum_core.offline.measure.firmware_volumes import packed_volumes

CALLING = b"Calling EFI Application from Boot Option"
SEPARATOR = bytes(4)


def load_options(firmware: bytes, cmdline: str) -> bytes:
    """The command line as the kernel gets it. Older versions of edk2 name the initrd last, and newer ones first."""
    last = any(b" initrd=initrd\0" in each for each in packed_volumes(firmware))
    return (f"{cmdline} initrd=initrd\0" if last else f"initrd=initrd {cmdline}\0").encode("utf-16-le")


def extended(algorithm: str, *events: bytes, first_digest: bytes = b"") -> bytes:
    """A register that starts as zeros, after ``first_digest``, if any, and then the digest of each event."""
    register = bytes(hashlib.new(algorithm).digest_size)
    for digest in filter(None, (first_digest, *(hashlib.new(algorithm, each).digest() for each in events))):
        register = hashlib.new(algorithm, register + digest).digest()
    return register
