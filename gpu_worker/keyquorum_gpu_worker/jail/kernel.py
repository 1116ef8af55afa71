"""Bindings (ctypes) for the kernel calls that confine a job and that Python 3.11 does not offer.

Constants are from ``linux/prctl.h``, ``linux/sched.h``, ``linux/mount.h`` and ``linux/landlock.h``. Every function
raises :class:`OSError` with the kernel's errno. Calls without a wrapper in the C library use their number, which is the
same on x86_64 and aarch64 for these newer calls.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct
from pathlib import Path

__all__ = [
    "CLONE_NEWIPC",
    "CLONE_NEWNET",
    "CLONE_NEWNS",
    "CLONE_NEWPID",
    "CLONE_NEWUSER",
    "CLONE_NEWUTS",
    "bind_mount",
    "clear_dumpable",
    "die_with_parent",
    "drop_capabilities",
    "has_capabilities",
    "landlock_abi",
    "landlock_allow",
    "landlock_enforce",
    "landlock_ruleset",
    "make_mounts_private",
    "mount_overlay",
    "mount_proc",
    "mount_terminals",
    "mount_tmpfs",
    "move_root",
    "no_new_privileges",
    "set_read_only",
    "set_subreaper",
    "unshare",
]

CLONE_NEWNS = 0x0002_0000
CLONE_NEWUTS = 0x0400_0000
CLONE_NEWIPC = 0x0800_0000
CLONE_NEWUSER = 0x1000_0000
CLONE_NEWPID = 0x2000_0000
CLONE_NEWNET = 0x4000_0000

_PR_SET_PDEATHSIG = 1
_PR_SET_DUMPABLE = 4
_PR_CAPBSET_DROP = 24
_PR_SET_CHILD_SUBREAPER = 36
_PR_SET_NO_NEW_PRIVS = 38
_PR_CAP_AMBIENT = 47
_PR_CAP_AMBIENT_CLEAR_ALL = 4

_MS_RDONLY = 1
_MS_NOSUID = 2
_MS_NODEV = 4
_MS_NOEXEC = 8
_MS_BIND = 4096
_MS_REC = 16384
_MS_PRIVATE = 1 << 18

_MNT_DETACH = 2

_AT_FDCWD = -100
_AT_RECURSIVE = 0x8000
_MOUNT_ATTR_RDONLY = 1
_SYS_MOUNT_SETATTR = 442
_SYS_LANDLOCK_CREATE_RULESET = 444
_SYS_LANDLOCK_ADD_RULE = 445
_SYS_LANDLOCK_RESTRICT_SELF = 446
_LANDLOCK_RULE_PATH_BENEATH = 1

_CAPABILITY_VERSION_3 = 0x2008_0522

_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long


def _checked(result: int, what: str) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{what}: {os.strerror(code)}")
    return result


def prctl(option: int, *arguments: int | bytes) -> int:
    """Call prctl(2) with up to four more arguments. Integers are passed as unsigned longs."""
    padded = [*arguments, 0, 0, 0, 0][:4]
    values = [ctypes.c_ulong(value) if isinstance(value, int) else value for value in padded]
    return _checked(_libc.prctl(ctypes.c_int(option), *values), f"prctl({option})")


def die_with_parent() -> None:
    """Kill this process when the thread that created it ends. Call this again after a change of user, which undoes
    it."""
    prctl(_PR_SET_PDEATHSIG, 9)


def clear_dumpable() -> None:
    """Disable core dumps. Only processes with CAP_SYS_PTRACE can then read this process's memory and environment."""
    prctl(_PR_SET_DUMPABLE, 0)


def set_subreaper(on: bool = True) -> None:
    """Make orphaned descendants children of this process, so that none can escape by forking twice."""
    prctl(_PR_SET_CHILD_SUBREAPER, int(on))


def no_new_privileges() -> None:
    """Prevent this process from gaining privileges through set-user-id programs. This cannot be undone."""
    prctl(_PR_SET_NO_NEW_PRIVS, 1)


def drop_capabilities() -> None:
    """Empty all capability sets. The bounding set can be changed only with CAP_SETPCAP. Without that capability there
    is nothing to gain from it."""
    for capability in range(64):
        try:
            prctl(_PR_CAPBSET_DROP, capability)
        except OSError:
            break
    with contextlib.suppress(OSError):  # kernels before 4.3 have no ambient set to clear
        prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL)
    header = struct.pack("=Ii", _CAPABILITY_VERSION_3, 0)
    _checked(_libc.capset(header, bytes(24)), "capset")


def has_capabilities(*numbers: int) -> bool:
    """Whether this process has all of these capabilities now (``linux/capability.h``)."""
    status = Path("/proc/self/status").read_text()
    effective = int(next(line for line in status.splitlines() if line.startswith("CapEff:")).split()[1], 16)
    return all(effective >> number & 1 for number in numbers)


def unshare(flags: int) -> None:
    _checked(_libc.unshare(ctypes.c_int(flags)), f"unshare({flags:#x})")


def _mount(source: str, target: str, kind: str, flags: int, data: str = "") -> None:
    arguments = (source.encode(), os.fsencode(target), kind.encode())
    _checked(_libc.mount(*arguments, ctypes.c_ulong(flags), data.encode()), f"mount {kind or 'bind'} on {target}")


def make_mounts_private() -> None:
    """Hide later mounts from other mount namespaces."""
    _mount("none", "/", "", _MS_REC | _MS_PRIVATE)


def mount_tmpfs(target: str, *, mode: int, size: int) -> None:
    """Mount a tmpfs of at most ``size`` bytes. It allows one inode per page, because inodes use memory, too."""
    options = f"mode={mode:o},size={size},nr_inodes={max(64, size >> 12)}"
    _mount("tmpfs", target, "tmpfs", _MS_NOSUID | _MS_NODEV, options)


def mount_proc() -> None:
    """Mount a read-only /proc that shows only the processes of this process namespace."""
    _mount("proc", "/proc", "proc", _MS_RDONLY | _MS_NOSUID | _MS_NODEV | _MS_NOEXEC)


def mount_terminals(target: str) -> None:
    """Mount a new, empty set of pseudo-terminals."""
    _mount("devpts", target, "devpts", _MS_NOSUID | _MS_NOEXEC, "newinstance,ptmxmode=0666,max=128")


def mount_overlay(upper: str, descriptor: int, target: str) -> None:
    """Mount the folder ``upper`` over that of ``descriptor``: read-only, without devices and set-user-id programs."""
    layers = f"lowerdir={upper}:/proc/self/fd/{descriptor}"
    _mount("overlay", target, "overlay", _MS_RDONLY | _MS_NOSUID | _MS_NODEV, layers)


def bind_mount(descriptor: int, target: str) -> None:
    """Mount the file or folder that ``descriptor`` (O_PATH) refers to at ``target``."""
    _mount(f"/proc/self/fd/{descriptor}", target, "", _MS_BIND | _MS_REC)


def move_root(new: str) -> None:
    """Make the mount at ``new`` the root folder, and remove the old one (pivot_root(2))."""
    os.chdir(new)
    _checked(_libc.pivot_root(b".", b"."), f"pivot_root {new}")
    _checked(_libc.umount2(b".", ctypes.c_int(_MNT_DETACH)), "umount the old root")
    os.chdir("/")


def set_read_only(path: str, on: bool, *, recursive: bool) -> None:
    """Set or clear the read-only attribute of the mount at ``path`` (mount_setattr(2), Linux 5.12)."""
    attributes = struct.pack("=QQQQ", _MOUNT_ATTR_RDONLY if on else 0, 0 if on else _MOUNT_ATTR_RDONLY, 0, 0)
    flags = _AT_RECURSIVE if recursive else 0
    _checked(
        _libc.syscall(
            ctypes.c_long(_SYS_MOUNT_SETATTR),
            ctypes.c_int(_AT_FDCWD),
            os.fsencode(path),
            ctypes.c_uint(flags),
            attributes,
            ctypes.c_size_t(len(attributes)),
        ),
        f"mount_setattr {path}",
    )


def landlock_abi() -> int:
    """The kernel's Landlock version, or 0 if Landlock is missing or disabled."""
    found = _libc.syscall(ctypes.c_long(_SYS_LANDLOCK_CREATE_RULESET), None, ctypes.c_size_t(0), ctypes.c_uint(1))
    return max(0, int(found))


def landlock_ruleset(attributes: bytes) -> int:
    """Create a ruleset from a ``struct landlock_ruleset_attr``. Returns its descriptor."""
    return _checked(
        _libc.syscall(
            ctypes.c_long(_SYS_LANDLOCK_CREATE_RULESET), attributes, ctypes.c_size_t(len(attributes)), ctypes.c_uint(0)
        ),
        "landlock_create_ruleset",
    )


def landlock_allow(ruleset: int, rights: int, path: Path | str) -> None:
    """Allow ``rights`` for ``path`` and everything below it."""
    descriptor = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        rule = struct.pack("=Qi", rights, descriptor)
        _checked(
            _libc.syscall(
                ctypes.c_long(_SYS_LANDLOCK_ADD_RULE),
                ctypes.c_int(ruleset),
                ctypes.c_int(_LANDLOCK_RULE_PATH_BENEATH),
                rule,
                ctypes.c_uint(0),
            ),
            f"landlock_add_rule {path}",
        )
    finally:
        os.close(descriptor)


def landlock_enforce(ruleset: int) -> None:
    """Apply the ruleset to this thread and its future children. This cannot be undone."""
    _checked(
        _libc.syscall(ctypes.c_long(_SYS_LANDLOCK_RESTRICT_SELF), ctypes.c_int(ruleset), ctypes.c_uint(0)),
        "landlock_restrict_self",
    )
