"""Encrypts a folder with a key that only the kernel's memory contains (``linux/fscrypt.h``, policy version 2).

This needs no privileges. It needs a file system with the feature ``encrypt``, such as ext4. Contents and names are
encrypted with AES-256. Sizes are visible, and changes to the disk are not detected.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct

_SET_POLICY, _GET_POLICY, _ADD_KEY, _REMOVE_KEY = 0x800C6613, 0xC0096616, 0xC0506617, 0xC0406618
_BY_IDENTIFIER = 2
_POLICY = struct.pack("=BBBB4x", 2, 1, 4, 3)  # version, AES-256-XTS, AES-256-CTS, names padded to 32 bytes
_KEY_BYTES = 64


def encrypt(folder: int) -> None:
    """Encrypt an empty, open folder with a new key, if its file system can. :func:`key_of` tells whether it did."""
    request = bytearray(struct.pack("=I36xI36x", _BY_IDENTIFIER, _KEY_BYTES)) + os.urandom(_KEY_BYTES)
    if key_of(folder):
        return  # it has inherited a key that someone else knows
    try:
        fcntl.ioctl(folder, _ADD_KEY, request)
    except OSError as error:
        if error.errno in (errno.ENOTTY, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL):
            return
        raise
    fcntl.ioctl(folder, _SET_POLICY, _POLICY + request[8:24])


def key_of(folder: int) -> bytes:
    """The identifier of an open folder's key. It is empty if the folder is not encrypted."""
    try:
        return fcntl.ioctl(folder, _GET_POLICY, struct.pack("=Q24x", 24))[16:32]
    except OSError:
        return b""


def forget(parent: int, key: bytes) -> None:
    """Remove a key from the kernel. Only files that are still open remain readable."""
    with contextlib.suppress(OSError):  # after a restart of the machine, the key is already gone
        fcntl.ioctl(parent, _REMOVE_KEY, struct.pack("=I4x32s24x", _BY_IDENTIFIER, key))
