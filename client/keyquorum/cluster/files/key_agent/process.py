"""The keeper itself. :func:`keyquorum.cluster.files.key_agent.calls.start` runs this module, with a socket as its
input.

The keeper has the key file's secrets only in memory that is never swapped, and never reads them. For each connection it
forks. The child loads the keys, answers, and ends when it is idle. So no copy of a key stays in ordinary memory.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum.cluster.files.key_agent import wire
from keyquorum_core.crypto.keywrap import LoadedKeys, keys_from
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError

_IDLE_SECONDS: Final = 2.0
_LOOK_SECONDS: Final = 1.0  # timeouts stand still while the machine sleeps, so the keeper looks at the clocks itself


class End:
    """The moment at which the keys are locked again."""

    def __init__(self, seconds: int) -> None:
        self.at = time.time() + seconds
        self._since_boot = time.clock_gettime(time.CLOCK_BOOTTIME) + seconds

    def seconds_left(self) -> float:
        # The first clock also runs during a suspend, and cannot be set back. The second also counts the time in which
        # a virtual machine was paused.
        return min(self._since_boot - time.clock_gettime(time.CLOCK_BOOTTIME), self.at - time.time())


class _KeyAgent:
    def __init__(self, secret: mmap.mmap, place: Path, key_file: bytes, end: End) -> None:
        self._secret, self._place, self._key_file, self._end = secret, place, key_file, end
        self._process = os.getpid()
        self._gone, self._alive = os.pipe()  # the first can be read as soon as the keeper has ended
        self._listener = socket.socket(socket.AF_UNIX)
        new = place.with_suffix(f".{self._process}")
        new.unlink(missing_ok=True)
        self._listener.bind(os.fspath(new))
        self._listener.listen(128)
        self._inode = new.stat().st_ino
        new.rename(place)

    def _has_its_place(self) -> bool:
        """False after a logout, or if another keeper has taken the socket. `keyquorum lock` could not reach it then."""
        try:
            return self._place.stat().st_ino == self._inode
        except OSError:
            return False

    def serve(self) -> None:
        try:
            while (left := self._end.seconds_left()) > 0 and self._has_its_place():
                if select.select([self._listener], [], [], min(left, _LOOK_SECONDS))[0]:
                    with suppress(OSError), self._listener.accept()[0] as connection:
                        # Another user could get through a folder whose mode was changed.
                        if wire.is_own(connection) and os.fork() == 0:
                            self._be_child(connection)
        finally:
            if self._has_its_place():
                self._place.unlink(missing_ok=True)

    def _be_child(self, connection: socket.socket) -> None:
        try:
            os.close(self._alive)
            self._listener.close()
            connection.settimeout(_IDLE_SECONDS)
            keys = keys_from(self._secret[:])
            while select.select([connection.fileno(), self._gone], [], [], _IDLE_SECONDS)[0] == [connection.fileno()]:
                request = wire.receive(connection)
                # A caller could send its request slowly, or while the machine wakes, to be served after the end.
                if self._end.seconds_left() <= 0 or select.select([self._gone], [], [], 0)[0]:
                    return
                try:
                    wire.send(connection, b"ok", *self._answer(keys, request))
                except KeyquorumError as error:
                    wire.send(connection, *_refusal(error))
        finally:
            os._exit(0)

    def _answer(self, keys: LoadedKeys, request: list[bytes]) -> tuple[bytes, ...]:
        match request:
            case [b"describe"]:
                about = keys.name.encode(), keys.role.encode(), self._key_file, b"%d" % self._end.at
                return *about, keys.identity.public.to_bytes(), keys.recipient.public
            case [b"sign", message]:
                return keys.identity.sign_pair(message)
            case [b"recipient", suite]:
                return (keys.recipient_for(suite.decode(errors="replace")).public,)
            case [b"open", suite, sealed, info]:
                return (keys.recipient_for(suite.decode(errors="replace")).open(sealed, info),)
            case [b"job-name-key", job_id]:
                return (keys.identity.job_name_key(job_id),)
            case [b"resume-key", state]:
                return (keys.identity.resume_key(state),)
            case [b"content-tag", labels, key_id, digest]:
                return (keys.identity.content_tag(labels, key_id.decode(errors="replace"), digest),)
            case [b"lock"]:
                os.kill(self._process, signal.SIGTERM)
                select.select([self._gone], [], [])
                return ()
        raise MalformedError(Reason.UNSUPPORTED, "the key agent does not know this request")


def _refusal(error: KeyquorumError) -> tuple[bytes, ...]:
    return b"refused", error.reason.value.encode(), error.message.encode(), error.next_step.encode()


def _locked_memory(size: int) -> mmap.mmap:
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    if ctypes.CDLL(None, use_errno=True).mlock(ctypes.c_void_p(address), ctypes.c_size_t(size)) != 0:
        raise UnavailableError(
            Reason.SANDBOX,
            f"the keys cannot be kept out of swap: {os.strerror(ctypes.get_errno())}",
            next_step="Raise the limit for locked memory (ulimit -l).",
        )
    return memory


def _start(starter: socket.socket) -> tuple[_KeyAgent, mmap.mmap]:
    from keyquorum_runtime.system.process import harden  # Windows cannot import it

    harden()
    place, key_file, seconds, size = wire.receive(starter)
    secret = _locked_memory(int(size))
    wire.send(starter, b"ok")  # only now may the secret come
    if starter.recv_into(secret, len(secret), socket.MSG_WAITALL) != len(secret):
        raise ConnectionResetError
    return _KeyAgent(secret, Path(os.fsdecode(place)), key_file, End(int(seconds))), secret


def main() -> None:
    if os.fork():  # the starter waits for this process, and leaves no zombie
        os._exit(0)
    os.umask(0o077)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with socket.socket(fileno=os.dup(0)) as starter:
        try:
            keeper, secret = _start(starter)
        except KeyquorumError as error:
            wire.send(starter, *_refusal(error))
            return
        except OSError as error:
            wire.send(starter, *_refusal(UnavailableError(Reason.STORAGE, f"the key agent cannot listen: {error}")))
            return
        wire.send(starter, b"ok")
    try:
        keeper.serve()
    finally:
        secret[:] = bytes(len(secret))
        os._exit(0)


if __name__ == "__main__":
    main()
