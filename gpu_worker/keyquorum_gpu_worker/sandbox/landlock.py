"""Limits a job's access to files with Landlock (``linux/landlock.h``): everything that is not allowed is refused.

Landlock needs no privileges and cannot be undone. It also prevents the job from reading the memory of other processes
(with its ptrace rule) and, from ABI 6 on, from signalling them. It does not control changes of modes, owners and times.
"""

from __future__ import annotations

import glob
import os
import struct
from collections.abc import Iterable

from keyquorum_gpu_worker.sandbox.kernel import landlock_abi, landlock_allow, landlock_enforce, landlock_ruleset

__all__ = ["DEVICES", "KERNEL", "SOCKETS_ABI", "SYSTEM", "confine", "landlock_abi"]

SOCKETS_ABI = 9
"""From this version on, Landlock controls connections to UNIX sockets that have a path."""

_EXECUTE, _WRITE_FILE, _READ_FILE, _READ_DIR = 1 << 0, 1 << 1, 1 << 2, 1 << 3
_REFER, _TRUNCATE, _RESOLVE_UNIX = 1 << 13, 1 << 14, 1 << 16
_FIRST_ABI = (1 << 13) - 1  # the thirteen rights of ABI 1
_TCP = 0b11  # bind, connect
_SCOPES = 0b11  # abstract Unix sockets, signals

_READ = _EXECUTE | _READ_FILE | _READ_DIR
_ON_FILES = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE

KERNEL = ("/proc", "/sys/devices", "/sys/bus", "/sys/class", "/sys/module", "/sys/fs/cgroup")
SYSTEM = (
    *("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/opt"),
    *("/etc/ld.so.cache", "/etc/ld.so.conf", "/etc/ld.so.conf.d", "/etc/alternatives", "/etc/localtime"),
    *("/etc/passwd", "/etc/group", "/etc/nsswitch.conf", "/etc/mime.types", "/etc/OpenCL"),
    *("/etc/ssl/certs", "/etc/ssl/cert.pem", "/etc/pki/tls/cert.pem", "/etc/pki/tls/certs/ca-bundle.crt"),
    *("/etc/fonts", "/etc/openmpi", "/etc/os-release", "/etc/protocols", "/etc/services"),
    # Without namespaces, a refused file is an error where a missing one is not. pip and Python read these.
    *("/etc/debian_version", "/etc/timezone", "/etc/ssl/openssl.cnf", "/etc/host.conf", "/etc/gai.conf"),
    *sorted({*glob.glob("/etc/python3*"), *glob.glob("/etc/*-release")} - {"/etc/os-release"}),
    *KERNEL,
)
"""Paths that ordinary programs need to read or execute. They contain no secrets. Missing ones are skipped."""

DEVICES = ("/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")


def confine(
    readable: Iterable[str], writable: Iterable[str], devices: Iterable[str], *, tcp: bool, thread_names: bool = False
) -> int:
    """Limit this thread and its future children to these paths. ``tcp`` allows TCP connections.

    ``thread_names`` allows writing in /proc. Landlock cannot name the files of future processes more exactly, so the
    caller must see to it that nothing else is written there.

    Returns the Landlock ABI, or 0 if the kernel has no Landlock. Raises :class:`OSError` if Landlock fails.
    """
    abi = landlock_abi()
    if abi == 0:
        return 0
    handled = _FIRST_ABI | (_REFER if abi >= 2 else 0) | (_TRUNCATE if abi >= 3 else 0)
    handled |= _RESOLVE_UNIX if abi >= SOCKETS_ABI else 0
    # Later ABIs have a longer struct, and older kernels refuse non-zero bytes that they do not know.
    attributes = struct.pack("=QQQ", handled, _TCP if abi >= 4 and not tcp else 0, _SCOPES if abi >= 6 else 0)
    ruleset = landlock_ruleset(attributes[: 8 if abi < 4 else 16 if abi < 6 else 24])
    try:
        rules = [(path, _READ) for path in readable]
        # The job's own sockets need no right. With it, the machine's folders that are shown in /tmp would have it too.
        rules += [(path, handled & ~_RESOLVE_UNIX) for path in writable]
        rules += [(path, _READ | _WRITE_FILE) for path in devices]
        if thread_names:
            rules.append(("/proc", _WRITE_FILE | _TRUNCATE))
        for path, rights in rules:
            if os.path.exists(path):
                landlock_allow(ruleset, rights & handled & (-1 if os.path.isdir(path) else _ON_FILES), path)
        landlock_enforce(ruleset)
    finally:
        os.close(ruleset)
    return abi
