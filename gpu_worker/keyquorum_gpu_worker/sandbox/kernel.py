"""Bindings (ctypes) for the kernel calls that confine a job and that Python does not offer.

Constants are from ``linux/prctl.h``, ``linux/sched.h``, ``linux/mount.h`` and ``linux/landlock.h``. Every function
raises :class:`OSError` with the kernel's errno. Calls without a wrapper in the C library use their number, which is the
same on x86_64 and aarch64 for these newer calls.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import struct
from collections.abc import Sequence
from pathlib import Path

CLONE_NEWNS = 0x0002_0000
CLONE_NEWUTS = 0x0400_0000
CLONE_NEWIPC = 0x0800_0000
CLONE_NEWUSER = 0x1000_0000
CLONE_NEWPID = 0x2000_0000
CLONE_NEWNET = 0x4000_0000

_PR_SET_PDEATHSIG = 1
PR_SET_DUMPABLE = 4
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
_MNT_FORCE, _UMOUNT_NOFOLLOW = 1, 8

_AT_FDCWD = -100
_AT_EMPTY_PATH = 0x1000
_AT_STATX_DONT_SYNC = 0x4000
_SYS_FSTAT, _STAT_BYTES = (5, 144) if os.uname().machine == "x86_64" else (80, 128)
_AT_RECURSIVE = 0x8000
_MOUNT_ATTR_RDONLY, _MOUNT_ATTR_NOSUID, _MOUNT_ATTR_NODEV = 1, 2, 4
_FSCONFIG_SET_FLAG, _FSCONFIG_SET_STRING, _FSCONFIG_CMD_CREATE = 0, 1, 6
_MOVE_MOUNT_F_EMPTY_PATH = 4
_SYS_MOVE_MOUNT, _SYS_FSOPEN, _SYS_FSCONFIG, _SYS_FSMOUNT = 429, 430, 431, 432
_SYS_CLOSE_RANGE = 436
_SYS_MOUNT_SETATTR = 442
_SYS_LANDLOCK_CREATE_RULESET = 444
_SYS_LANDLOCK_ADD_RULE = 445
_SYS_LANDLOCK_RESTRICT_SELF = 446
_LANDLOCK_RULE_PATH_BENEATH = 1

_NO_DESCRIPTOR = 1 << 31
_USUAL_DESCRIPTORS = 1 << 20  # the default of fs.nr_open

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
    prctl(PR_SET_DUMPABLE, 0)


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


def close_descriptors(*kept: int) -> None:
    """Close all descriptors but the three standard ones and ``kept``. No other thread may run."""
    first = 3
    for end in (*sorted(kept), _NO_DESCRIPTOR):
        if first < end:
            try:
                system_call("close_range", _SYS_CLOSE_RANGE, first, end - 1, 0)
            except OSError:  # Linux before 5.9, or a container's filter
                os.closerange(first, min(end, _USUAL_DESCRIPTORS))  # noqa: TID251
        first = max(first, end + 1)


def unshare(flags: int) -> None:
    _checked(_libc.unshare(ctypes.c_int(flags)), f"unshare({flags:#x})")


def enter_namespace(descriptor: int, kind: int) -> None:
    """``kind`` is one of the CLONE_NEW… flags."""
    _checked(_libc.setns(ctypes.c_int(descriptor), ctypes.c_int(kind)), f"setns({kind:#x})")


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


def mount_read_only(kind: str, target: str, options: str) -> None:
    """Mount a file system that has no device."""
    _mount(kind, target, kind, _MS_RDONLY | _MS_NOSUID | _MS_NODEV, options)


def mount_detached(kind: str, options: Sequence[str]) -> int:
    """Like :func:`mount_read_only`, but the mount has no place yet. Returns its descriptor (fsmount(2), Linux 5.2)."""
    main, _, subtype = kind.partition(".")
    context = system_call("fsopen", _SYS_FSOPEN, main.encode(), 0)
    try:
        for option in (f"source={kind}", f"subtype={subtype}", "ro", *options):
            name, _, value = option.encode().partition(b"=")
            command = _FSCONFIG_SET_STRING if value else _FSCONFIG_SET_FLAG
            system_call(f"fsconfig {option}", _SYS_FSCONFIG, context, command, name, value or 0, 0)
        system_call(f"create {kind}", _SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, 0, 0, 0)
        attributes = _MOUNT_ATTR_RDONLY | _MOUNT_ATTR_NOSUID | _MOUNT_ATTR_NODEV
        return system_call("fsmount", _SYS_FSMOUNT, context, 0, attributes)
    finally:
        os.close(context)


def attach_mount(descriptor: int, target: str) -> None:
    """Give a mount of :func:`mount_detached` its place. This works once."""
    place = os.fsencode(target)
    system_call(f"move_mount to {target}", _SYS_MOVE_MOUNT, descriptor, b"", _AT_FDCWD, place, _MOVE_MOUNT_F_EMPTY_PATH)


def unmount(target: str) -> None:
    """Remove a mount at once. Where the kernel allows it, its open files stop working too."""
    flags = _MNT_DETACH | _UMOUNT_NOFOLLOW
    if _libc.umount2(os.fsencode(target), ctypes.c_int(flags | _MNT_FORCE)) < 0:
        _checked(_libc.umount2(os.fsencode(target), ctypes.c_int(flags)), f"umount {target}")


def mount_proc(*, thread_names: bool) -> None:
    """Mount a /proc that shows only the processes of this process namespace.

    It is read-only. With ``thread_names``, the folders of these processes are writable, and nothing else.
    """
    _mount("proc", "/proc", "proc", _MS_NOSUID | _MS_NODEV | _MS_NOEXEC | (0 if thread_names else _MS_RDONLY))
    if not thread_names:
        return
    try:
        for entry in list(os.scandir("/proc")):
            if not entry.name.isdigit() and not entry.is_symlink():
                _mount(entry.path, entry.path, "", _MS_BIND)
                set_read_only(entry.path, True, recursive=True)
    except OSError:
        # A writable /proc/sys must never remain.
        set_read_only("/proc", True, recursive=True)
        raise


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


def system_call(what: str, number: int, *arguments: int | bytes) -> int:
    """Make a call by its number."""
    values = (ctypes.c_long(each) if isinstance(each, int) else each for each in (number, *arguments))
    return _checked(_libc.syscall(*values), what)


def read_memory(process: int, address: int, size: int) -> bytes:
    buffer = ctypes.create_string_buffer(size)
    _copy_memory("process_vm_readv", process, address, buffer)
    return buffer.raw


def write_memory(process: int, address: int, data: bytes) -> None:
    _copy_memory("process_vm_writev", process, address, ctypes.create_string_buffer(data, len(data)))


def _copy_memory(name: str, process: int, address: int, buffer: ctypes.Array[ctypes.c_char]) -> None:
    here, there = (struct.pack("=QQ", start, len(buffer)) for start in (ctypes.addressof(buffer), address))
    one = ctypes.c_ulong(1)
    try:
        copied = _checked(getattr(_libc, name)(process, here, one, there, one, ctypes.c_ulong(0)), name)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.ENOSYS):
            raise
        # The default seccomp profile of containerd 1.6.20 lacks these calls.
        copied = _copy_through_proc(process, address, buffer, write=name == "process_vm_writev")
    if copied != len(buffer):
        raise OSError(errno.EFAULT, name)


def _copy_through_proc(process: int, address: int, buffer: ctypes.Array[ctypes.c_char], *, write: bool) -> int:
    """The kernel asks for the same right to trace ``process``. Returns the number of bytes copied."""
    with open("/proc/self/status", "rb") as status:
        numbers = [line.split()[1:] for line in status if line.startswith(b"NSpid:")]
    # In the /proc of an outer process namespace, the same number is another process.
    if [len(each) for each in numbers] != [1]:
        raise PermissionError(errno.EPERM, "this /proc has other process numbers")
    memory = os.open(f"/proc/{process}/mem", os.O_WRONLY if write else os.O_RDONLY)
    try:
        return (os.pwritev if write else os.preadv)(memory, [buffer], address)
    except (OSError, OverflowError):  # no memory at this address
        return 0
    finally:
        os.close(memory)


def raw_stat(descriptor: int) -> bytes:
    """The kernel's ``struct stat`` of an open file."""
    buffer = ctypes.create_string_buffer(_STAT_BYTES)
    system_call("fstat", _SYS_FSTAT, descriptor, ctypes.addressof(buffer))
    return buffer.raw


def raw_statx(descriptor: int, mask: int) -> bytes:
    buffer = ctypes.create_string_buffer(256)
    _checked(_libc.statx(descriptor, b"", _AT_EMPTY_PATH, mask, buffer), "statx")
    return buffer.raw


def device_of(path: Path) -> str:
    """The ``major:minor`` of a file system, which is not asked: its server may not run yet."""
    buffer = ctypes.create_string_buffer(256)
    _checked(_libc.statx(_AT_FDCWD, os.fsencode(path), _AT_STATX_DONT_SYNC, 0, buffer), "statx")
    return "{}:{}".format(*struct.unpack_from("=II", buffer, 136))


def raw_statfs(descriptor: int) -> bytes:
    buffer = ctypes.create_string_buffer(120)
    _checked(_libc.fstatfs(descriptor, buffer), "fstatfs")
    return buffer.raw


def connect(descriptor: int, address: bytes) -> int:
    """Call connect(2) once with a ``struct sockaddr``. Returns the errno, or 0."""
    return ctypes.get_errno() if _libc.connect(descriptor, address, len(address)) else 0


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
