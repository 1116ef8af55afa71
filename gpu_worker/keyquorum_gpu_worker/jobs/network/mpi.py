"""Lets ``mpirun`` start its processes in the other ranks' sandboxes. This file runs inside the job, with the job's
Python.

Every rank runs the job's command, and so reaches ``mpirun``, which is ``launch`` of this file. On rank 0, it runs the
real program. On the others, it starts what rank 0 asks for through ``shell``, which MPI uses in place of ssh. All ranks
then continue with the real program's exit status.

Only the job's own ranks can reach the port, and all of them run the same code on the same data. So it needs no login.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from typing import Any

_PORT = 29499
_MAX_LINE = 1 << 20
_OF_ONE_PROCESS = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")


def _send(connection: socket.socket, value: object) -> None:
    connection.sendall(json.dumps(value).encode() + b"\n")


def _receive(connection: socket.socket) -> Any:
    """The other side sends nothing more before it has an answer. None means that it has gone."""
    with connection.makefile("rb") as lines:
        return json.loads(lines.readline(_MAX_LINE) or "null")


def _status(code: int) -> int:
    return code if code >= 0 else 128 - code


def _launch(command: list[str]) -> int:
    here = os.path.dirname(__file__)
    os.environ["PATH"] = ":".join(each for each in os.environ["PATH"].split(":") if each != here)
    for name in _OF_ONE_PROCESS:  # they count machines, and MPI counts processes
        os.environ.pop(name, None)
    if shutil.which(command[0]) is None:
        print(f"{command[0]}: not found. Add openmpi or mpich to the job's packages or image.", file=sys.stderr)
        return 127
    return _lead(command) if os.environ["KEYQUORUM_RANK"] == "0" else _follow()


def _lead(command: list[str]) -> int:
    hosts, slots = os.environ["KEYQUORUM_HOSTS"].split(","), len(os.sched_getaffinity(0))
    with ExitStack() as stack:
        for line, names in (
            ("{} slots={}\n", ("OMPI_MCA_orte_default_hostfile", "PRTE_MCA_prte_default_hostfile")),
            ("{}:{}\n", ("HYDRA_HOST_FILE",)),
        ):
            file = stack.enter_context(tempfile.NamedTemporaryFile("w", prefix="hosts-"))
            file.writelines(line.format(host, slots) for host in hosts)
            file.flush()
            for name in names:
                os.environ.setdefault(name, file.name)
        followers = [stack.enter_context(_await(host)) for host in hosts[1:]]
        status = _status(subprocess.call(command))
        for follower in followers:
            _send(follower, status)
        for follower in followers:
            follower.recv(1)  # it has closed its port, so the next mpirun does not reach this one's follower
    return status


def _await(host: str) -> socket.socket:
    """The other rank may still be at an earlier step of its script. The job's time limit ends the wait."""
    while True:
        try:
            connection = socket.create_connection((host, _PORT))
        except ConnectionRefusedError:
            time.sleep(0.02)
        else:
            return connection


def _follow() -> int:
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((socket.gethostname(), _PORT))
        listener.listen(64)
        with listener.accept()[0] as leader:
            threading.Thread(target=_serve, args=[listener], daemon=True).start()
            status = _receive(leader)
            listener.shutdown(socket.SHUT_RDWR)
    return 1 if status is None else int(status)


def _serve(listener: socket.socket) -> None:
    while True:
        try:
            caller = listener.accept()[0]
        except OSError:
            return
        threading.Thread(target=_execute, args=[caller], daemon=True).start()


def _execute(caller: socket.socket) -> None:
    with caller:
        if command := _receive(caller):
            _send(caller, _status(subprocess.call(["/bin/sh", "-c", command], stdin=subprocess.DEVNULL)))


def _shell(arguments: list[str]) -> int:
    while arguments[0].startswith("-"):  # options for ssh
        del arguments[0]
    host, *words = arguments
    try:
        with socket.create_connection((host, _PORT)) as connection:
            _send(connection, " ".join(words))
            status = _receive(connection)
    except OSError as error:
        print(f"{host} does not wait in mpirun ({error}). Every rank must call mpirun, by name.", file=sys.stderr)
        return 255
    return int(status or 0)  # without a status, mpirun has ended before this command


if __name__ == "__main__":
    sys.exit((_launch if sys.argv[1] == "launch" else _shell)(sys.argv[2:]))
