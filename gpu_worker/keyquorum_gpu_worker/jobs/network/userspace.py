"""Runs ``wireguard-go``, and configures it through its socket (https://www.wireguard.com/xplatform/)."""

from __future__ import annotations

import errno
import os
import select
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from keyquorum_gpu_worker.jobs.network.settings import Endpoint

_PATIENCE = 60.0
_FOLDERS = "/usr/local/bin:/usr/bin:/usr/local/sbin:/usr/sbin"


def start_helper(stack: ExitStack, step: str, *arguments: str, keep: tuple[int, ...] = ()) -> dict[str, int]:
    """Start :mod:`~keyquorum_gpu_worker.jobs.network.helper`, and return its descriptors. ``stack`` closes them, and
    ends the process. Raises :class:`OSError`."""
    found = shutil.which("wireguard-go", path=f"{os.environ.get('PATH') or _FOLDERS}:{_FOLDERS}")
    arguments = (os.path.realpath(found) if found else "", *arguments)
    # The kernel kills the child when the thread that started it ends. This one lives as long as the stack.
    thread = stack.enter_context(ThreadPoolExecutor(1, "network"))
    here, there = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with here:
        with there:
            child = thread.submit(
                subprocess.Popen,
                [sys.executable, "-I", "-m", f"{__package__}.helper", step, str(there.fileno()), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={},
                cwd="/",
                pass_fds=(there.fileno(), *keep),
                start_new_session=True,
            ).result()
        stack.callback(child.wait)
        stack.callback(child.kill)
        here.settimeout(_PATIENCE)
        message, descriptors, _, _ = socket.recv_fds(here, 1024, 8)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
        stack.callback(os.close, descriptor)
    if not descriptors:
        raise OSError(message.decode(errors="replace").removeprefix("!") or f"the step {step} ended without an answer")
    return dict(zip(message.decode().split(), descriptors, strict=True))


class UserspaceDevice:
    """``stack`` ends the program, and its keys with it. All methods raise :class:`OSError`."""

    name = "wireguard-go"

    def __init__(self, stack: ExitStack, tun: int) -> None:
        control = start_helper(stack, "wireguard-go", str(tun), keep=(tun,))["control"]
        self._control = stack.enter_context(socket.socket(fileno=os.dup(control)))
        self._control.settimeout(_PATIENCE)
        # Until it has noticed that the interface is up, it would accept a port without trying it.
        deadline = time.monotonic() + _PATIENCE
        while b"listen_port=" not in self._ask("get=1"):
            if time.monotonic() > deadline:
                raise OSError("wireguard-go does not open a UDP port")
            time.sleep(0.005)

    def listen(self, port: int) -> None:
        self._ask("set=1", f"listen_port={port}")

    def set_key(self, private_key: bytes) -> None:
        self._ask("set=1", f"private_key={private_key.hex()}")

    def add_peer(self, public_key: bytes, preshared_key: bytes, endpoint: Endpoint, address: str) -> None:
        keys = f"public_key={public_key.hex()}", f"preshared_key={preshared_key.hex()}"
        self._ask("set=1", *keys, f"allowed_ip={address}/32", f"endpoint={endpoint}")

    def ended(self) -> bool:
        """Whether the program has closed its socket."""
        poll = select.poll()
        poll.register(self._control, select.POLLRDHUP)
        return bool(poll.poll(0))

    def _ask(self, *lines: str) -> bytes:
        self._control.sendall("\n".join((*lines, "", "")).encode())
        answer = b""
        while not answer.endswith(b"\n\n"):
            if not (piece := self._control.recv(4096)):
                raise OSError(errno.EPIPE, "wireguard-go has ended")
            answer += piece
        if code := abs(int(answer.rpartition(b"errno=")[2])):
            raise OSError(code, f"wireguard-go: {os.strerror(code)}")
        return answer
