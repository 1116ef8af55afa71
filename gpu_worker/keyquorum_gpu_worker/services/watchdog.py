"""The keeper: a small second process that ends the service, also if the agent is killed or hangs.

The agent sends it lines of JSON: the lease's deadline, the command, and ``stop`` before a newer version's command. At
the deadline, or when the connection closes, the command gets SIGTERM, then SIGKILL, and the files are erased. With a
command, the keeper is the first process of a process namespace. If it is killed too, the kernel kills all processes of
the command.

The keeper also ends when the command exits, unless the command is ``on_trial``. The agent can then start another one.
"""

from __future__ import annotations

import json
import math
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NoReturn

from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_gpu_worker.services.confinement import ConfinedCommand
from keyquorum_gpu_worker.services.folder import ServiceFolder

_LOOK_SECONDS: Final = 1.0  # select() does not count the time of a suspension
_DYING_SECONDS: Final = 10  # a killed process needs time to give back much memory
_LAST_LINES_SECONDS: Final = 5


def start_watchdog(folder: ServiceFolder, *, for_command: bool, output: tuple[int, int] | None = None) -> socket.socket:
    """Returns a connection on which the keeper sends ``status``, ``stopped`` or ``error``. No thread may run yet.

    The pipe ``output`` gets all output of the command. The caller keeps only its reading end."""
    for_owner = None if output is None else output[1]
    ours, theirs = socket.socketpair()
    if child := os.fork():
        theirs.close()
        os.waitpid(child, 0)
        if for_owner is not None:
            os.close(for_owner)
        return ours
    try:
        ours.close()
        os.setsid()
        if for_command:
            # With the reading end, the command's last lines do not break its pipe after the agent was killed.
            kernel.close_descriptors(theirs.fileno(), *output or ())
            _hide_output_files(theirs, output)
            kernel.unshare(kernel.CLONE_NEWPID)
        if not os.fork():
            _KeyAgent(theirs, for_owner).run(folder)
    except Exception as error:
        _say(theirs, error=str(error) if isinstance(error, OSError) else type(error).__name__)
    finally:
        os._exit(0)


def output_pipe() -> tuple[int, int]:
    """A pipe for a command's output."""
    reader, writer = os.pipe()
    os.fchmod(writer, 0o622)  # so that a command with another user can open /dev/stdout
    return reader, writer


def _hide_output_files(agent: socket.socket, for_owner: tuple[int, int] | None) -> None:
    """Put a new pipe before each output. A command could read or empty the agent's own, or change its mode."""
    together = os.path.sameopenfile(1, 2)  # one pipe keeps the order of their lines
    for outputs in [(1, 2)] if together else [(1,), (2,)]:
        reader, writer = output_pipe()
        if not os.fork():  # the keeper itself must never wait for a write
            os.close(writer)
            threading.Thread(target=_release_agent, args=(reader, agent), daemon=True).start()
            if for_owner is not None:
                os.close(for_owner[0])
            _copy_output(reader, (for_owner[1], outputs[0]) if for_owner else outputs[:1])
        for output in outputs:
            os.dup2(writer, output)
        os.close(reader)
        os.close(writer)


def _copy_output(reader: int, outputs: Sequence[int]) -> NoReturn:
    """This process keeps the agent's connection open, so the agent waits for the command's last lines."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    while data := os.read(reader, 1 << 16):
        for output in outputs:
            _write_all(output, data)
    os._exit(0)


def _write_all(output: int, data: bytes) -> None:
    with suppress(OSError):  # a full disk must not end the service
        while data:
            try:
                data = data[os.write(output, data) :]
            except BlockingIOError:  # the agent's parent chooses whether the output blocks
                select.select([], [output], [])


def _release_agent(reader: int, agent: socket.socket) -> None:
    """Close the connection soon after the keeper's end. A stalled log could otherwise keep the agent and its keys."""
    writers = select.poll()
    writers.register(reader, select.POLLHUP)
    writers.poll()
    time.sleep(_LAST_LINES_SECONDS)
    agent.close()


def _say(agent: socket.socket, **message: object) -> None:
    with suppress(OSError):
        agent.sendall(json.dumps(message).encode() + b"\n")


def _now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class _KeyAgent:
    def __init__(self, agent: socket.socket, for_owner: int | None) -> None:
        self._agent = agent
        self._for_owner = for_owner
        self._until, self._stop_seconds = math.inf, 0
        self._command, self._on_trial = 0, False
        self._signals, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, signal.SIG_IGN)

    def run(self, folder: ServiceFolder) -> None:
        try:
            self._watch()
        finally:
            self._stop()
            folder.erase()

    def _stop(self) -> None:
        self._signal(signal.SIGTERM, self._stop_seconds)
        self._signal(signal.SIGKILL, 1)
        self._command = 0

    def _watch(self) -> None:
        pending = b""
        while _now() < self._until:
            if self._wait(self._until, self._agent.fileno()):
                if not (data := self._agent.recv(1 << 16)):
                    return
                *lines, pending = (pending + data).split(b"\n")
                for message in map(json.loads, lines):
                    if "command" in message:
                        self._on_trial = message.get("on_trial", False)
                        self._start(ConfinedCommand(**message["command"]))
                    elif "stop" in message:
                        self._stop()
                        self._signal(signal.SIGKILL, _DYING_SECONDS)
                        # A process of the earlier version must not see the secrets of the next one.
                        if self._reap()[0]:
                            _say(self._agent, error="a process of the earlier version does not end")
                            return
                        _say(self._agent, stopped=True)
                    else:
                        self._until, self._stop_seconds = message["until"], message["stop_seconds"]
            if self._command and (status := self._reap()[1].get(self._command)) is not None:
                _say(self._agent, status=status if status >= 0 else 128 - status, signal=max(0, -status))
                if not self._on_trial:
                    return
                self._command = 0

    def _start(self, command: ConfinedCommand) -> None:
        self._command = os.fork()
        if not self._command:
            try:
                command.become(self._for_owner)
            except OSError as error:
                if self._for_owner is not None:
                    why = f"[keyquorum: {command.arguments[0]} cannot be started: {error}]\n"
                    _write_all(self._for_owner, why.encode(errors="replace"))
                # Like its output, the name of the program can be private.
                _say(self._agent, error=f"{command.arguments[0]}: {error}" if command.logs else type(error).__name__)
            finally:
                os._exit(126)

    def _signal(self, number: int, seconds: float) -> None:
        if os.getpid() != 1:  # only for the first process does -1 mean the command's processes, and no others
            return
        with suppress(ProcessLookupError):
            os.kill(-1, number)
        until = _now() + seconds
        while self._reap()[0] and _now() < until:
            self._wait(until)

    def _wait(self, until: float, *others: int) -> bool:
        """Whether one of ``others`` can be read. A child that ends interrupts the wait."""
        ready = select.select([self._signals, *others], [], [], max(0, min(until - _now(), _LOOK_SECONDS)))[0]
        if self._signals in ready:
            os.read(self._signals, 4096)
        return any(each in ready for each in others)

    def _reap(self) -> tuple[bool, dict[int, int]]:
        """Whether children are left, and the exit codes of those that have ended."""
        ended: dict[int, int] = {}
        with suppress(ChildProcessError):
            while (found := os.waitpid(-1, os.WNOHANG))[0]:
                ended[found[0]] = os.waitstatus_to_exitcode(found[1])
            return True, ended
        return False, ended
