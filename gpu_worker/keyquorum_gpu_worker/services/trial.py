"""Runs a service's command on sample data, without a cluster. Folder, keeper and confinement are the agent's own."""

from __future__ import annotations

import fcntl
import json
import os
import socket
import struct
import threading
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_gpu_worker.jobs.attempt.trial import copy_sample
from keyquorum_gpu_worker.jobs.plaintext import FileWriter
from keyquorum_gpu_worker.lease import boottime
from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_gpu_worker.sandbox.specification import choose_user
from keyquorum_gpu_worker.services.contents import ServiceContents, write_code
from keyquorum_gpu_worker.services.folder import ServiceFolder
from keyquorum_gpu_worker.services.packages import ServicePackages, require_python
from keyquorum_gpu_worker.services.session import Exec, command_of
from keyquorum_gpu_worker.services.settings import FileAccess
from keyquorum_gpu_worker.services.watchdog import start_watchdog

_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1  # netdevice(7)


def try_service(
    manifest: Manifest, contents: ServiceContents, samples: Mapping[str, Path], seconds: float, *, network: bool
) -> int | None:
    """Returns the command's exit status, or None if it was stopped after ``seconds``. Raises :class:`KeyquorumError`.

    Call this in a new process with one thread: it enters namespaces for good. The command writes to this process's
    output. Without ``network``, it has only a loopback of its own.
    """
    require_python(manifest)
    os.umask(0o022)
    folder = ServiceFolder.private()
    if not network:
        kernel.unshare(kernel.CLONE_NEWNET)
        with socket.socket() as control:
            fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
    with start_watchdog(folder, for_command=True) as keeper, keeper.makefile("rw") as lines:
        top, user = folder.files, choose_user(folder.files)
        top.mkdir()
        writer = FileWriter(top, user)
        for name, secret in contents.secrets.items():
            writer.write(f"secrets/{name}", [secret.value])
        for mount, sample in samples.items():
            (top / "data").mkdir(exist_ok=True)
            copy_sample(sample, top / f"data{mount}", user)
        write_code(top / "code", contents, FileAccess(user or -1, user or -1))
        packages = None
        if manifest.options.packages:
            packages = ServicePackages(folder.packages).provide(top, manifest, user, threading.Event(), logs=True)
        command = asdict(command_of(manifest, Exec((), ()), contents, top, user, packages)) | {"logs": True}
        lease = {"until": boottime() + seconds, "stop_seconds": manifest.service.stop_seconds}
        print(json.dumps(lease), json.dumps({"command": command}), sep="\n", file=lines, flush=True)
        said = json.loads(lines.readline() or "{}")
        lines.read()  # the keeper closes the connection when all processes have ended
    if "error" in said:
        raise RefusedError(Reason.SANDBOX, "the service cannot be run", actual=said["error"])
    return int(said["status"]) if said else None
