"""Gives a job without a network namespace sockets that reach only its own processes and its egress.

The supervisor creates each socket, and keeps a copy until the socket listens or is connected. It binds and connects
that copy itself, so the job cannot change an address after it was checked.

- TCP: every address becomes one random address of the loopback. Each socket signs its segments with the job's secret
  (RFC 2385). The kernel therefore drops all traffic between the job and any other program of the machine.
- UNIX sockets: an abstract name becomes a file in the job's folder. Only sockets in that folder can be reached.
- UNIX datagram sockets cannot send, because each message can name another address. There is no UDP and no IPv6.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import socket
import struct
import threading
from collections.abc import Callable, Sequence

from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_gpu_worker.sandbox.notifications import Handler, SystemCall
from keyquorum_gpu_worker.sandbox.processes import descendants
from keyquorum_gpu_worker.sandbox.served_files import opened_inside

_TCP_MD5SIG_EXT, _FOR_A_PREFIX = 32, 1
_MOST_UNCONNECTED = 512
_MOST_CONNECTING = 128
_MAX_ADDRESS = 128
_KINDS = 0xF
_LISTENING = "0A"


class Loopback:
    """The address and the secret of one job's TCP sockets."""

    def __init__(self) -> None:
        first, second, third = os.urandom(3)
        self.address = f"127.{128 + first % 127}.{second}.{third}"
        self._secret = os.urandom(32)
        self.egress: dict[tuple[str, int], int] = {}
        """The real ports of the worker's listeners, by the addresses that the job uses."""

    def new_socket(self) -> socket.socket:
        """Raises :class:`OSError` if the kernel cannot sign segments."""
        made = socket.socket()
        for_all_peers = struct.pack("=H126xBBHi80s", socket.AF_INET, _FOR_A_PREFIX, 0, 32, 0, self._secret)
        try:
            made.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, for_all_peers)
        except OSError:
            made.close()
            raise OSError(errno.EPERM, "this kernel has no TCP_MD5SIG") from None
        return made

    def works(self) -> bool:
        try:
            with self.new_socket() as tried:
                tried.bind((self.address, 0))
        except OSError:
            return False
        return True

    def listen_for(self, address: str, port: int) -> socket.socket:
        """A socket at which the job's connections to this address arrive."""
        listener = self.new_socket()
        listener.bind((self.address, 0))
        listener.listen(128)
        self.egress[address, port] = listener.getsockname()[1]
        return listener

    def listens(self, port: int) -> bool:
        (number,) = struct.unpack("=I", socket.inet_aton(self.address))
        with open("/proc/net/tcp", encoding="utf-8") as table:
            next(table)
            for line in table:
                _, local, _, state, *_ = line.split()
                if state != _LISTENING:
                    break  # listeners come first
                if local == f"{number:08X}:{port:04X}":
                    return True
        return False


class ServedSockets:
    """``names`` is a folder for abstract names. ``own`` are the job's folders, which include it."""

    def __init__(self, loopback: Loopback, names: str, own: Sequence[str]) -> None:
        self._loopback = loopback
        self._names = names
        self._own = own
        self._unconnected: dict[str, socket.socket] = {}
        self._owners: dict[str, str] = {}
        self._bound: set[str] = set()
        self._connecting = threading.Semaphore(_MOST_CONNECTING)

    def handlers(self) -> dict[str, Handler]:
        return {"socket": self._create, "bind": self._bind, "listen": self._listen, "connect": self._connect}

    def _create(self, call: SystemCall) -> None:
        if len(self._unconnected) >= _MOST_UNCONNECTED:
            self._forget_closed()
        if len(self._unconnected) >= _MOST_UNCONNECTED:
            raise OSError(errno.EMFILE, "too many sockets without a connection")
        flags = call.integer(1)
        made = self._make(call.integer(0), flags & _KINDS, call.integer(2))
        self._unconnected[os.readlink(f"/proc/self/fd/{made.fileno()}")] = made
        os.set_blocking(made.fileno(), not flags & socket.SOCK_NONBLOCK)
        call.give(made.fileno(), flags)

    def _make(self, family: int, kind: int, protocol: int) -> socket.socket:
        if family == socket.AF_INET and kind == socket.SOCK_STREAM and protocol in (0, socket.IPPROTO_TCP):
            return self._loopback.new_socket()
        if family == socket.AF_UNIX and kind in (socket.SOCK_STREAM, socket.SOCK_SEQPACKET):
            return socket.socket(family, kind)
        if family == socket.AF_UNIX and kind == socket.SOCK_DGRAM:
            made = socket.socket(family, kind)
            made.shutdown(socket.SHUT_WR)  # or it could send to a daemon of the machine
            return made
        if family == socket.AF_NETLINK and protocol == socket.NETLINK_ROUTE:  # lists the interfaces
            return socket.socket(family, kind)
        raise OSError(errno.EAFNOSUPPORT if family == socket.AF_INET6 else errno.EPERM, "not for jobs")

    def _find(self, call: SystemCall, otherwise: int) -> tuple[str, socket.socket]:
        name = os.readlink(f"/proc/{call.thread}/fd/{call.integer(0)}")
        if name not in self._unconnected:
            raise OSError(otherwise, "the socket is in use")
        return name, self._unconnected[name]

    def _forget_closed(self) -> None:
        """Close the copies of sockets that the job has closed."""
        held = set()
        for process in descendants(os.getpid()):
            with contextlib.suppress(OSError):
                for descriptor in os.listdir(f"/proc/{process}/fd"):
                    with contextlib.suppress(OSError):
                        held.add(os.readlink(f"/proc/{process}/fd/{descriptor}"))
        for name in self._unconnected.keys() - held:
            self._unconnected.pop(name).close()
        self._owners = {path: name for path, name in self._owners.items() if name in held}

    def _bind(self, call: SystemCall) -> None:
        name, own = self._find(call, errno.EINVAL)
        address = _address(call, own)
        if own.family == socket.AF_INET:
            host, port = _host_and_port(address)
            if port:
                self._forget_closed()  # a copy would keep a port that the job has tried and given back
            own.bind((self._loopback.address, port))
            self._bound.add(host)
        elif own.family == socket.AF_NETLINK:
            own.bind((0, 0))  # no groups, whose messages would tell about the machine's network
            self._unconnected.pop(name).close()
        elif address[2:3] in (b"", b"\0"):
            self._bind_abstract(name, own, self._file_for(address[2:] or os.urandom(16)))
        else:
            os.chdir(f"/proc/{call.thread}/cwd")
            own.bind(address[2:].partition(b"\0")[0])  # creates a file, so the supervisor's confinement decides
        call.succeed()

    def _bind_abstract(self, name: str, own: socket.socket, path: str) -> None:
        if os.path.lexists(path):
            self._forget_closed()
            if path not in self._owners:  # an abstract name ends with its socket
                os.unlink(path)
        os.chdir(self._names)  # the whole path may be too long for an address
        own.bind(os.path.basename(path))
        self._owners[path] = name

    def _file_for(self, abstract: bytes) -> str:
        return f"{self._names}/{hashlib.sha256(abstract).hexdigest()[:32]}"

    def _listen(self, call: SystemCall) -> None:
        name = os.readlink(f"/proc/{call.thread}/fd/{call.integer(0)}")
        own = self._unconnected.get(name)
        if own is not None:  # otherwise it listens already, and keeps its backlog
            self._bind_to_loopback(own)
            own.listen(call.integer(1))
            self._unconnected.pop(name).close()
        call.succeed()

    def _bind_to_loopback(self, own: socket.socket) -> None:
        # The kernel would choose all addresses of the machine.
        if own.family == socket.AF_INET and own.getsockname()[0] != self._loopback.address:
            own.bind((self._loopback.address, 0))

    def _connect(self, call: SystemCall) -> None:
        name, own = self._find(call, errno.EISCONN)
        address = _address(call, own)
        with contextlib.ExitStack() as stack:
            if own.family == socket.AF_INET:
                target = self._tcp_target(*_host_and_port(address))
                self._bind_to_loopback(own)
            elif own.family == socket.AF_UNIX and own.type != socket.SOCK_DGRAM:
                handle = stack.enter_context(opened_inside(self._unix_target(call, address), self._own))
                target = struct.pack("=H", socket.AF_UNIX) + b"/proc/self/fd/%d\0" % handle
            else:
                raise PermissionError(errno.EPERM, "not for jobs")
            if not self._connecting.acquire(blocking=False):
                raise OSError(errno.EAGAIN, "too many waiting connections")
            del self._unconnected[name]
            # A connection waits while the listener's queue is full, and the listener may need the supervisor.
            arguments = (call, name, own, target, stack.pop_all().close)
            threading.Thread(target=self._finish, args=arguments, daemon=True).start()

    def _finish(
        self, call: SystemCall, name: str, own: socket.socket, target: bytes, release: Callable[[], None]
    ) -> None:
        code = kernel.connect(own.fileno(), target)
        release()
        self._connecting.release()
        if code in (0, errno.EINPROGRESS):
            own.close()
        else:
            self._unconnected[name] = own  # the job may try again
        call.fail(code)

    def _tcp_target(self, host: str, port: int) -> bytes:
        loopback = self._loopback
        if (host, port) in loopback.egress:
            port = loopback.egress[host, port]
        elif not host.startswith(("127.", "0.")) and host not in self._bound:
            raise OSError(errno.ENETUNREACH, "jobs have no network")
        # A program that listens on all addresses would drop the signed segments, and the job would wait for long.
        if not loopback.listens(port):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "the job does not listen there")
        return struct.pack("=H", socket.AF_INET) + struct.pack("!H4s8x", port, socket.inet_aton(loopback.address))

    def _unix_target(self, call: SystemCall, address: bytes) -> str:
        if address[2:3] != b"\0":
            return os.path.join(f"/proc/{call.thread}/cwd", os.fsdecode(address[2:].partition(b"\0")[0]))
        path = self._file_for(address[2:])
        if not os.path.lexists(path):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "the job does not listen there")
        return path


def _address(call: SystemCall, own: socket.socket) -> bytes:
    if not 2 <= call.integer(2) <= _MAX_ADDRESS:
        raise OSError(errno.EINVAL, "not an address")
    address = call.read(call.arguments[1], call.integer(2))
    if struct.unpack_from("=H", address) != (own.family,):
        raise OSError(errno.EAFNOSUPPORT, "an address of another family")
    return address


def _host_and_port(address: bytes) -> tuple[str, int]:
    port, host = struct.unpack_from("!H4s", address, 2)
    return socket.inet_ntoa(host), port
