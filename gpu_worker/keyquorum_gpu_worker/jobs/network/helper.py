"""Two child processes of the worker, for steps that cannot be undone. Their arguments contain no key.

``python -I -m keyquorum_gpu_worker.jobs.network.helper STEP FD PROGRAM NUMBER…`` answers on the socket FD with one
message. It has names with a descriptor for each, or ``!`` and the cause of a failure. PROGRAM is wireguard-go, if any.

* ``namespace RANK MTU`` makes the job's network namespace and its interface, and ends.
* ``wireguard-go TUN`` confines itself and becomes that program.

WireGuard's UDP socket stays in the machine's network. So only the interface is in the job's namespace, and no packet
can leave it unencrypted.
"""

from __future__ import annotations

import array
import errno
import fcntl
import os
import resource
import socket
import struct
import sys

from keyquorum_gpu_worker.jobs.network.layout import INTERFACE, NETMASK, PULSE_PORT, address_of
from keyquorum_gpu_worker.jobs.network.netlink import attribute, nested, request
from keyquorum_gpu_worker.sandbox import kernel, landlock, namespaces, own_root, seccomp

_SIOCSIFFLAGS, _SIOCSIFADDR, _SIOCSIFNETMASK, _SIOCSIFMTU, _SIOCGIFINDEX = 0x8914, 0x8916, 0x891C, 0x8922, 0x8933
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI, _IFF_VNET_HDR, _IFF_UP = 0x4004_54CA, 1, 0x1000, 0x4000, 1
_NEW_LINK, _CREATE_NEW = 16, 0x600
_IFLA_IFNAME, _IFLA_LINKINFO, _IFLA_NET_NS_FD, _IFLA_INFO_KIND = 3, 18, 28, 1
_NETLINK_GENERIC = 16
_SO_ATTACH_FILTER, _LOAD_HALF_WORD, _JUMP_IF_EQUAL, _RETURN = 26, 0x28, 0x15, 0x06
_LIBRARIES = ("/usr/lib", "/usr/lib64", "/lib", "/lib64", "/etc/ld.so.cache")
_WATCHED = f"/var/run/wireguard/{INTERFACE}.sock"  # wireguard-go ends if nothing has this name
_CONTROL = "/tmp/control"  # noqa: S108 - in a file system that only this process has
_NAME = INTERFACE.encode()


def _unshare(flags: int) -> namespaces.Namespaces:
    made = namespaces.unshare(flags)
    if not made.entered:
        raise OSError(errno.EPERM, "this worker may not create namespaces")
    return made


def _make_namespace(parent: socket.socket, program: str, rank: int, mtu: int) -> None:
    machine = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
    found = {}
    if _unshare(kernel.CLONE_NEWNET).within_user_namespace:
        found["user"] = os.open("/proc/self/ns/user", os.O_RDONLY)
    found["net"] = os.open("/proc/self/ns/net", os.O_RDONLY)
    if _add_kernel_interface(machine, found["net"]):
        found["kernel"] = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_GENERIC).detach()
    else:
        flags = _tun_flags(program)
        found["tun"] = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(found["tun"], _TUNSETIFF, struct.pack("16sH22x", _NAME, flags))
    pulse = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    for call, address in ((_SIOCSIFADDR, address_of(rank)), (_SIOCSIFNETMASK, NETMASK)):
        fcntl.ioctl(pulse, call, struct.pack("16sH2x4s16x", _NAME, socket.AF_INET, socket.inet_aton(address)))
    fcntl.ioctl(pulse, _SIOCSIFMTU, struct.pack("16si20x", _NAME, mtu))
    fcntl.ioctl(pulse, _SIOCSIFFLAGS, struct.pack("16sH22x", _NAME, _IFF_UP))
    _hear_only_workers(pulse)
    pulse.bind((address_of(rank), PULSE_PORT))
    found["pulse"] = pulse.detach()
    socket.send_fds(parent, [" ".join(found).encode()], list(found.values()))


def _hear_only_workers(pulse: socket.socket) -> None:
    """Let the kernel drop packets from other ports. A job could fill the socket's queue with them, and so choose which
    ranks seem silent."""
    steps = (
        (_LOAD_HALF_WORD, 0, 0, 0),  # the UDP header begins with the sender's port
        (_JUMP_IF_EQUAL, 0, 1, PULSE_PORT),
        (_RETURN, 0, 0, 0xFFFF),
        (_RETURN, 0, 0, 0),
    )
    code = array.array("B", b"".join(struct.pack("HBBI", *each) for each in steps))
    pulse.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(steps), code.buffer_info()[0]))


def _add_kernel_interface(machine: socket.socket, namespace: int) -> bool:
    """The interface keeps its UDP socket in the network from which it was asked for."""
    link = attribute(_IFLA_IFNAME, _NAME + b"\0") + attribute(_IFLA_NET_NS_FD, struct.pack("=I", namespace))
    kind = nested(_IFLA_LINKINFO, attribute(_IFLA_INFO_KIND, b"wireguard"))
    try:
        request(machine, _NEW_LINK, bytes(16) + link + kind, _CREATE_NEW)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EPERM):  # the kernel has none, or the worker is not root
            return False
        raise
    return True


def _tun_flags(program: str) -> int:
    """wireguard-go changed the header of its packets in March 2023. Builds from both sides print the same version."""
    if not program:
        raise OSError("this worker cannot use the kernel's WireGuard, and wireguard-go is not installed")
    with open(program, "rb") as file:
        return _IFF_TUN | (_IFF_NO_PI | _IFF_VNET_HDR if b"virtioNetHdr" in file.read() else 0)


def _become_wireguard_go(parent: socket.socket, program: str, tun: int) -> None:
    """It reads packets from anyone, so it gets no capabilities and none of the worker's files."""
    worker = os.getppid()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core file would have the keys
    _unshare(kernel.CLONE_NEWNS)  # a user namespace made here is not the job's, so the job cannot look into it
    view = own_root.FileSystemView((*_LIBRARIES, program), {_WATCHED: program}, {}, {}, "", 1 << 16)
    own_root.replace_root(view, hide_sockets=False)
    # Whoever connects to this socket can read the keys. It loses its name after the worker's one connection.
    listener, control = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
    listener.bind(_CONTROL)
    listener.listen(1)
    control.connect(_CONTROL)
    os.unlink(_CONTROL)
    kernel.drop_capabilities()
    kernel.no_new_privileges()
    kernel.die_with_parent()
    if os.getppid() != worker:
        raise OSError(errno.ESRCH, "the worker has ended")
    landlock.confine(["/"], [], [], tcp=False)
    # At its start, wireguard-go looks for the interface in its own network to set the MTU. That is done already.
    seccomp.skip_ioctls(_SIOCGIFINDEX, _SIOCSIFMTU)
    seccomp.install(gpu=False, metadata=True, sockets=True)
    socket.send_fds(parent, [b"control"], [control.fileno()])
    listener.set_inheritable(True)
    descriptors = {"WG_TUN_FD": str(tun), "WG_UAPI_FD": str(listener.fileno())}
    variables = {**descriptors, "WG_PROCESS_FOREGROUND": "1", "LOG_LEVEL": "silent"}
    os.execve(program, (program, INTERFACE), variables)  # noqa: S606 - no shell wanted


def main() -> None:
    step, descriptor, program, *numbers = sys.argv[1:]
    with socket.socket(fileno=int(descriptor)) as parent:
        parent.set_inheritable(False)
        try:
            if step == "namespace":
                _make_namespace(parent, program, *map(int, numbers))
            else:
                _become_wireguard_go(parent, program, *map(int, numbers))
        except OSError as error:
            parent.send(f"!{error}".encode())


if __name__ == "__main__":
    main()
