"""Blocks system calls of a job with a classic-BPF seccomp filter (``linux/seccomp.h``, ``linux/filter.h``).

Its purposes, most important first:

- no network: a job gets only sockets that its network namespace contains, or that its supervisor makes
- no access to other processes
- no kernel functions that computations do not need
- no memory that the worker cannot measure

The filter checks the architecture and refuses x32. System calls that are newer than this table appear to be missing, so
that new kernels do not open gaps. If the filter cannot be installed, :func:`install` raises :class:`OSError`, and the
job is refused.
"""

from __future__ import annotations

import ctypes
import errno
import platform
import struct
from collections.abc import Collection

from keyquorum_gpu_worker.sandbox.kernel import prctl, system_call

_ARCHITECTURES = {"x86_64": (0xC000003E, 0), "aarch64": (0xC00000B7, 1)}  # AUDIT_ARCH_…, column of the tables

Table = dict[str, tuple[int | None, int | None]]
"""System call → its numbers on x86_64 and aarch64, or None if it does not exist there."""

_SOCKET = (41, 198)
_PIDFD_GETFD = (438, 438)
SOCKETS: Table = {
    "socket": _SOCKET,
    "connect": (42, 203),
    "bind": (49, 200),
    "listen": (50, 201),
    "accept": (43, 202),
    "accept4": (288, 242),
}
"""Refused with EPERM unless the job has its own network."""

DENIED: Table = {
    # other processes
    "ptrace": (101, 117),
    "process_vm_readv": (310, 270),
    "process_vm_writev": (311, 271),
    "process_madvise": (440, 440),
    "process_mrelease": (448, 448),
    "kcmp": (312, 272),
    "pidfd_getfd": _PIDFD_GETFD,
    "move_pages": (279, 239),
    "migrate_pages": (256, 238),
    # keys
    "keyctl": (250, 219),
    "add_key": (248, 217),
    "request_key": (249, 218),
    # namespaces and mounts
    "unshare": (272, 97),
    "setns": (308, 268),
    "mount": (165, 40),
    "umount2": (166, 39),
    "pivot_root": (155, 41),
    "chroot": (161, 51),
    "move_mount": (429, 429),
    "open_tree": (428, 428),
    "fsopen": (430, 430),
    "fsconfig": (431, 431),
    "fsmount": (432, 432),
    "fspick": (433, 433),
    "mount_setattr": (442, 442),
    "open_by_handle_at": (304, 265),
    "name_to_handle_at": (303, 264),
    "fanotify_init": (300, 262),
    "quotactl": (179, 60),
    "quotactl_fd": (443, 443),
    # the kernel itself
    "bpf": (321, 280),
    "perf_event_open": (298, 241),
    "userfaultfd": (323, 282),
    "kexec_load": (246, 104),
    "kexec_file_load": (320, 294),
    "init_module": (175, 105),
    "finit_module": (313, 273),
    "delete_module": (176, 106),
    "reboot": (169, 142),
    "swapon": (167, 224),
    "swapoff": (168, 225),
    "syslog": (103, 116),
    "acct": (163, 89),
    "settimeofday": (164, 170),
    "clock_settime": (227, 112),
    "adjtimex": (159, 171),
    "clock_adjtime": (305, 266),
    "sethostname": (170, 161),
    "setdomainname": (171, 162),
    "personality": (135, 92),
    "vhangup": (153, 58),
    "lookup_dcookie": (212, 18),
    "iopl": (172, None),
    "ioperm": (173, None),
    "modify_ldt": (154, None),
    "uselib": (134, None),
    "sysfs": (139, None),
}
"""Refused with EPERM."""

HIDDEN: Table = {
    "io_uring_setup": (425, 425),  # it could make the calls above without this filter
    "io_uring_enter": (426, 426),
    "io_uring_register": (427, 427),
    "clone3": (435, 435),  # the filter cannot read its flags; the C library then uses clone
    "memfd_secret": (447, 447),
    "shmget": (29, 194),  # its memory belongs to no process, so the memory limit would not count it
    "msgget": (68, 186),
    "semget": (64, 190),
    "mq_open": (240, 180),
    "shmat": (30, 196),  # without namespaces, these would reach what other programs have made, by its number
    "shmctl": (31, 195),
    "msgsnd": (69, 189),
    "msgrcv": (70, 188),
    "msgctl": (71, 187),
    "semop": (65, 193),
    "semtimedop": (220, 192),
    "semctl": (66, 191),
    "mq_unlink": (241, 181),
}
"""Refused with ENOSYS, so that libraries use older calls instead."""

_MEMFD: Table = {"memfd_create": (319, 279)}

MODES: Table = {
    "chmod": (90, None),
    "fchmod": (91, 52),
    "fchmodat": (268, 53),
    "fchmodat2": (452, 452),
    "utime": (132, None),
    "utimes": (235, None),
    "utimensat": (280, 88),
    "futimesat": (261, None),
}
"""These calls report success but do nothing if the job runs as the worker's own user and without namespaces. Landlock
protects only the contents of that user's files, not their modes, owners and times. An error would break every program
that copies files, and a result does not depend on modes and times."""

_ATTRIBUTES: Table = {
    "setxattr": (188, 5),
    "lsetxattr": (189, 6),
    "fsetxattr": (190, 7),
    "removexattr": (197, 14),
    "lremovexattr": (198, 15),
    "fremovexattr": (199, 16),
}
"""Refused with EPERM without namespaces. Landlock would let a job leave data in any folder that all users may write."""

OWNERS: Table = {
    "chown": (92, None),
    "lchown": (94, None),
    "fchown": (93, 55),
    "fchownat": (260, 54),
    **_ATTRIBUTES,
    "truncate": (76, 45),  # by path; Landlock controls it only from ABI 3 on
}
"""Refused with EPERM in the same case."""

WATCHES: Table = {"inotify_init": (253, None), "inotify_init1": (294, 26)}
"""Refused with ENOSYS in the same case. Landlock would let a watch report the names of other jobs' files."""

SUPERVISED: Table = {
    **{name: SOCKETS[name] for name in ("socket", "connect", "bind", "listen")},
    **{name: MODES[name] for name in ("chmod", "fchmod", "fchmodat")},
    "open": (2, None),
    "openat": (257, 56),
    "link": (86, None),
    "linkat": (265, 37),
    "unlink": (87, None),
    "unlinkat": (263, 35),
    "stat": (4, None),
    "lstat": (6, None),
    "newfstatat": (262, 79),
    "statx": (332, 291),
    "statfs": (137, 43),
    "chdir": (80, 49),
    "access": (21, None),
    "faccessat": (269, 48),
    "faccessat2": (439, 439),
    "readlink": (89, None),
    "readlinkat": (267, 78),
    "getxattr": (191, 8),
    "lgetxattr": (192, 9),
    "listxattr": (194, 11),
    "llistxattr": (195, 12),
}
"""The calls that a supervisor can answer instead of the kernel."""

_SECCOMP = (317, 277)
_SETSOCKOPT = (54, 208)
_SENDS = (((44, 206), 3), ((46, 211), 2), ((307, 269), 3))  # sendto, sendmsg, sendmmsg; the position of their flags
_MSG_FASTOPEN = 0x2000_0000
_SOCKETPAIR = (53, 199)
_CLONE = (56, 220)
_KILL = (62, 129)
_IOCTL = (16, 29)
_INODE_CHANGES = (
    *(0x4008_6602, 0x4004_6602),  # FS_IOC_SETFLAGS, with 64 and 32 bits
    *(0x4008_7602, 0x4004_7602),  # FS_IOC_SETVERSION
    *(0x4008_6604, 0x4004_6604),  # EXT4_IOC_SETVERSION
    0x401C_5820,  # FS_IOC_FSSETXATTR
)
_PRLIMIT = (302, 261)
_NEWEST = 462  # mseal; later calls are answered with ENOSYS
_X32_BIT = 0x4000_0000

_ALLOW = 0x7FFF_0000
_NOTIFY = 0x7FC0_0000
_ERRNO = 0x0005_0000
_KILL_PROCESS = 0x8000_0000
_LOAD, _EQUAL, _GREATER_EQUAL, _ANY_BIT, _AND, _RETURN = 0x20, 0x15, 0x35, 0x45, 0x54, 0x06

_NUMBER, _ARCHITECTURE = 0, 4  # offsets in struct seccomp_data
_NAMESPACE_FLAGS = 0x0002_0000 | 0x0200_0000 | 0x7C00_0000  # CLONE_NEW{NS, CGROUP, UTS IPC USER PID NET}

_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER = 22, 2
_SET_MODE_FILTER, _NEW_LISTENER = 1, 8


def architecture() -> str:
    """This machine's architecture. Raises :class:`OSError` (ENOSYS) if the tables do not contain it."""
    machine = platform.machine()
    if machine not in _ARCHITECTURES or struct.calcsize("P") != 8:
        raise OSError(errno.ENOSYS, f"the seccomp filter does not support {machine}, only {', '.join(_ARCHITECTURES)}")
    return machine


def _low(argument: int) -> int:
    """Offset of the low 32 bits of a call's argument; both architectures are little-endian."""
    return 16 + 8 * argument


def _instruction(code: int, value: int, if_true: int = 0, if_false: int = 0) -> bytes:
    return struct.pack("=HBBI", code, if_true, if_false, value)


def _return(value: int) -> bytes:
    return _instruction(_RETURN, value)


def _socket_checks() -> list[bytes]:
    """Allows TCP, UDP, UNIX sockets and the list of interfaces. Families such as vsock would leave the namespace."""
    allowed = [(family, protocol) for family in (2, 10) for protocol in (0, 6, 17)]  # AF_INET and AF_INET6
    allowed += [(16, 0), (1, 0)]  # NETLINK_ROUTE, AF_UNIX
    out = []
    for family, protocol in allowed:
        # Protocol 0 with another type than these would select SCTP, DCCP or packet sockets.
        kinds = {1: (1, 2, 5), 16: (2, 3)}.get(family, (1, 2))
        for kind in kinds:
            out += [
                *(_instruction(_LOAD, _low(0)), _instruction(_EQUAL, family, 0, 6)),
                *(_instruction(_LOAD, _low(1)), _instruction(_AND, 0xF), _instruction(_EQUAL, kind, 0, 3)),
                *(_instruction(_LOAD, _low(2)), _instruction(_EQUAL, protocol, 0, 1)),
                _return(_ALLOW),
            ]
    return out


def supervised_number(name: str) -> int | None:
    return SUPERVISED[name][_ARCHITECTURES[architecture()][1]]


def _option_checks() -> list[bytes]:
    """Keeps the options with which the supervisor separates a job's sockets from the machine's."""
    refused = _ERRNO | errno.EPERM
    out = []
    for level, option, verdict in (
        (6, 14, refused),  # TCP_MD5SIG could remove the job's secret
        (6, 32, refused),  # TCP_MD5SIG_EXT
        (6, 38, refused),  # TCP_AO_ADD_KEY
        (0, 4, refused),  # IP_OPTIONS could name a route
        (1, 25, refused),  # SO_BINDTODEVICE could send the loopback's packets to a network card
        (1, 62, refused),  # SO_BINDTOIFINDEX
        (1, 15, _ERRNO),  # SO_REUSEPORT could share a port of the worker's user; it appears to work
    ):
        out += [_instruction(_LOAD, _low(1)), _instruction(_EQUAL, level, 0, 3)]
        out += [_instruction(_LOAD, _low(2)), _instruction(_EQUAL, option, 0, 1), _return(verdict)]
    return out


def program(
    machine: str,
    *,
    gpu: bool = False,
    metadata: bool = True,
    attributes: bool = True,
    sockets: bool = False,
    own_processes: bool = False,
    supervised: Collection[str] = (),
) -> bytes:
    """The filter as an array of ``struct sock_filter``. ``gpu`` allows memfd_create, which the CUDA driver uses.
    ``metadata`` allows the calls in :data:`MODES`, :data:`OWNERS` and :data:`WATCHES`, and prlimit for other processes.
    Without ``attributes``, extended attributes cannot be changed. ``sockets`` allows the calls in :data:`SOCKETS`.
    Those in ``supervised`` go to the supervisor. ``own_processes`` says that the job has a process namespace."""
    audit, column = _ARCHITECTURES[machine]
    refuse, hide = _return(_ERRNO | errno.EPERM), _return(_ERRNO | errno.ENOSYS)
    out = [
        _instruction(_LOAD, _ARCHITECTURE),
        _instruction(_EQUAL, audit, 1, 0),
        _return(_KILL_PROCESS),
        _instruction(_LOAD, _NUMBER),
        _instruction(_GREATER_EQUAL, _NEWEST + 1, 0, 1),  # x32's numbers (bit 30) are above it, too
        hide,
    ]

    def judge(number: int, *checks: bytes) -> None:
        """Add checks for one call. They must end with a verdict. For other calls, the number remains loaded."""
        out.append(_instruction(_EQUAL, number, 0, len(checks)))
        out.extend(checks)

    for name in supervised:
        if (number := SUPERVISED[name][column]) is not None:
            judge(number, _return(_NOTIFY))
    if supervised:
        # A supervisor of the job's own would come first, and could hand every call to the kernel.
        asks = _instruction(_ANY_BIT, _NEW_LISTENER, 0, 1)
        judge(_SECCOMP[column], _instruction(_LOAD, _low(1)), asks, refuse, _return(_ALLOW))
    if "socket" in supervised:
        judge(_SETSOCKOPT[column], *_option_checks(), _return(_ALLOW))
        for send, flags in _SENDS:
            # MSG_FASTOPEN connects without connect().
            connects = _instruction(_ANY_BIT, _MSG_FASTOPEN, 0, 1)
            judge(send[column], _instruction(_LOAD, _low(flags)), connects, refuse, _return(_ALLOW))
    if gpu and own_processes:
        # PyTorch shares expandable segments of GPU memory like this. The job can name only its own processes and its
        # supervisor, which the kernel protects because it is not dumpable.
        judge(_PIDFD_GETFD[column], _return(_ALLOW))
    tables = [(DENIED, refuse), (HIDDEN, hide)]
    if "socket" in supervised:
        tables.append(({name: SOCKETS[name] for name in ("accept", "accept4")}, _return(_ALLOW)))
    if sockets:
        judge(_SOCKET[column], *_socket_checks(), refuse)
        judge(_SOCKETPAIR[column], *_socket_checks(), refuse)
    else:
        tables.append((SOCKETS, refuse))
    if not gpu:
        tables.append((_MEMFD, hide))
    if not attributes:
        tables.append((_ATTRIBUTES, refuse))
    if not metadata:
        tables += [(MODES, _return(_ERRNO)), (OWNERS, refuse), (WATCHES, hide)]
        # With a limit on CPU time, the job could kill the worker or another job. Landlock stops only signals.
        judge(
            _PRLIMIT[column],
            *(_instruction(_LOAD, _low(0)), _instruction(_EQUAL, 0, 5, 0)),  # the caller itself
            *(_instruction(_LOAD, _low(2)), _instruction(_EQUAL, 0, 0, 2)),  # no new limit: both halves are zero
            *(_instruction(_LOAD, _low(2) + 4), _instruction(_EQUAL, 0, 1, 0)),
            refuse,
            _return(_ALLOW),
        )
    for table, verdict in tables:
        for numbers in table.values():
            if (number := numbers[column]) is not None:
                judge(number, verdict)
    judge(
        _SOCKETPAIR[column],
        # Stream or sequenced-packet pairs only: a datagram pair could address a daemon's socket with sendmsg.
        _instruction(_LOAD, _low(0)),
        _instruction(_EQUAL, 1, 0, 4),  # AF_UNIX
        _instruction(_LOAD, _low(1)),
        _instruction(_AND, 0xF),
        _instruction(_EQUAL, 1, 2, 0),  # SOCK_STREAM
        _instruction(_EQUAL, 5, 1, 0),  # SOCK_SEQPACKET
        refuse,
        _return(_ALLOW),
    )
    # These store data in a file that is open only for reading, where a later job finds it.
    changes = [step for request in _INODE_CHANGES for step in (_instruction(_EQUAL, request, 0, 1), refuse)]
    judge(_IOCTL[column], _instruction(_LOAD, _low(1)), *changes, _return(_ALLOW))
    judge(
        _CLONE[column],
        _instruction(_LOAD, _low(0)),
        _instruction(_ANY_BIT, _NAMESPACE_FLAGS, 0, 1),
        refuse,
        _return(_ALLOW),
    )
    judge(
        _KILL[column],
        # kill(-1) signals all processes of the user. Without a process namespace, these are not only the job's.
        _instruction(_LOAD, _low(0)),
        _instruction(_EQUAL, 0xFFFF_FFFF, 0, 1),
        refuse,
        _return(_ALLOW),
    )
    out.append(_return(_ALLOW))
    return b"".join(out)


class _SockFprog(ctypes.Structure):
    _fields_ = [("len", ctypes.c_ushort), ("filter", ctypes.c_char_p)]


def install(
    *,
    gpu: bool,
    metadata: bool,
    sockets: bool,
    attributes: bool = True,
    own_processes: bool = False,
    supervised: Collection[str] = (),
) -> int:
    """Install the filter for this process and its future children. This needs no_new_privs. Raises :class:`OSError`.

    Returns the descriptor at which the ``supervised`` calls arrive, or -1 if there are none.
    """
    code = program(
        architecture(),
        gpu=gpu,
        metadata=metadata,
        attributes=attributes,
        sockets=sockets,
        own_processes=own_processes,
        supervised=supervised,
    )
    wrapped = _SockFprog(len(code) // 8, code)
    if supervised:
        number = _SECCOMP[_ARCHITECTURES[architecture()][1]]
        return system_call("seccomp", number, _SET_MODE_FILTER, _NEW_LISTENER, ctypes.addressof(wrapped))
    prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(wrapped))
    return -1


def skip_ioctls(*requests: int) -> None:
    """Install a filter under which these requests report success and do nothing. Raises :class:`OSError`."""
    steps = [
        _instruction(_LOAD, _NUMBER),
        _instruction(_EQUAL, _IOCTL[_ARCHITECTURES[architecture()][1]], 1, 0),
        _return(_ALLOW),
        _instruction(_LOAD, _low(1)),
        *(step for request in requests for step in (_instruction(_EQUAL, request, 0, 1), _return(_ERRNO))),
        _return(_ALLOW),
    ]
    wrapped = _SockFprog(len(steps), b"".join(steps))
    prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(wrapped))
