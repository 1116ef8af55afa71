"""Proves in the real sandbox what this machine can offer to jobs. The functions block, and each runs jobs of its own.

:func:`check_sandbox` needs two sandboxes. :func:`check_installers` takes seconds, so a pool's child and a trial run
do without it.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import secrets
import socket
import sys
import tarfile
import threading
import zipfile
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path

from keyquorum_core.errors import KeyquorumError, RefusedError
from keyquorum_core.job.attachments import ImageConfig
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.jobs.environment.software import install
from keyquorum_gpu_worker.jobs.network.private import Network
from keyquorum_gpu_worker.jobs.network.settings import NetworkSettings
from keyquorum_gpu_worker.machine.gpus import Gpu
from keyquorum_gpu_worker.sandbox import landlock
from keyquorum_gpu_worker.sandbox.runner import CHECK_SECONDS, JobRun, probe, run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user, interpreter_folders

_NAMESPACES = (
    "Allow user namespaces: `worker.namespaces` in the chart, `namespaces` in admission.toml, RestrictNamespaces in "
    "systemd, security_opt in compose, or kernel.apparmor_restrict_unprivileged_userns"
)
_SUPERVISOR = f"{_NAMESPACES}. Or allow seccomp and process_vm_readv, on Linux 5.14 with CONFIG_TCP_MD5SIG"
_SCRATCH = "Set `scratch` in worker.toml to a tmpfs with free space and without noexec"
_PROTECTED = "Set `scratch` in worker.toml to a tmpfs, or to a file system made with `mkfs.ext4 -O encrypt`"
_OTHER_USER = (
    "Run the worker as another user than root, or as root with its capabilities. If neither is possible, limit the "
    "processes of its container (podPidsLimit, pids_limit or TasksMax)"
)
_PIP = "Install pip and venv for the worker's Python"
_DRIVER = (
    "Install NVIDIA's driver with libcuda.so.1 and its PTX compiler, load nvidia-uvm, allow /dev/nvidia* (DeviceAllow "
    "in systemd), and set a confidential GPU ready (`nvidia-smi conf-compute -srs 1`)"
)
_SMALL = Resources(cpus=1, memory_mib=512, wall_seconds=CHECK_SECONDS, output_mib=16)
_WITH_GPU = Resources(cpus=1, memory_mib=4096, gpus=1, wall_seconds=CHECK_SECONDS, output_mib=64)
# The checks see the worker's Python at its own path, which can be any. A random name never collides with it.
_NAME = f"check-{secrets.token_hex(8)}"
_DATA = f"/data/{_NAME}"
_PYTHON = os.path.realpath(sys.executable)
_IMAGE_PROGRAM = f"#!/{_NAME}.python -IS\nprint('image ok')\n".encode()  # this line cannot hold every path


@dataclass(frozen=True, slots=True)
class ProbeOutcome:
    """The result of one probe. ``detail`` is a figure, or the cause of a failure. ``setting`` is what to change."""

    name: str
    ok: bool
    detail: str = ""
    setting: str = ""

    def __str__(self) -> str:
        if self.ok:
            return f"ok: {self.detail}" if self.detail else "ok"
        return f"FAILED: {self.detail}. {self.setting.rstrip('.')}."


def check_sandbox(scratch: Path) -> tuple[dict[str, object], list[ProbeOutcome]]:
    """The protections in use, and a check for each kind of job. Raises :class:`RefusedError` (``SANDBOX``) if no job
    can run."""
    user = choose_user(scratch)
    names = ["scratch", "programs", "installer", "processes", "limits", "sockets", "egress", "data"]
    with ScratchFolder(scratch, user) as folder:
        protection, free_mib = folder.protection, folder.free_bytes() >> 20
        _write(folder.path / "data" / "file", b"data")
        mounts, egress = {_DATA: folder.path / "data"}, {"check.invalid:443": _greet}
        # The sandbox refuses to start with something that it cannot provide.
        for setup in (Setup(mounts=mounts, egress=egress), Setup(mounts=mounts), Setup()):
            try:
                run = _run_probes(names, folder, user, _SMALL, setup)
                break
            except RefusedError:
                if not setup.mounts:
                    raise
        layers = run.layers if run.outcome == "completed" else probe(scratch)
        _write(folder.path / "image" / _NAME, _IMAGE_PROGRAM)
        (folder.path / "image" / f"{_NAME}.python").symlink_to(_PYTHON)
        said = _causes(run, names)
        checks = [
            _first_failure("scratch", [(said["scratch"], _SCRATCH)], f"{free_mib} MiB free, protection: {protection}"),
            _first_failure("processes", [(said["processes"], _SUPERVISOR)]),
            _first_failure("limits", [(said["limits"], _OTHER_USER)]),
            _first_failure("sockets", [(said["sockets"], _SUPERVISOR)]),
            _first_failure("egress", [(said["egress"], _SUPERVISOR)]),
            _first_failure("packages", [(said["programs"], _SCRATCH), (said["installer"], _PIP)]),
        ]
        on_disk = "plaintext would be on a disk" if protection == "none" else ""
        checks.append(_first_failure("secrets", [(on_disk, _PROTECTED)]))
        checks.append(_first_failure("data", [(on_disk, _PROTECTED), (said["data"], _SUPERVISOR)]))
        image = "this worker may not create namespaces"
        if layers["namespaces"]:
            image = _run_image(folder.path / "image", folder, user)
        checks.append(_first_failure("image", [(said["programs"], _SCRATCH), (image, _NAMESPACES)]))
    return layers, checks


def check_gpu(scratch: Path, gpu: Gpu) -> ProbeOutcome:
    """Run a CUDA kernel on this GPU."""
    user, names = choose_user(scratch), ["gpu_start", "gpu"]
    with ScratchFolder(scratch, user) as folder:
        said = _causes(_run_probes(names, folder, user, _WITH_GPU, Setup(gpus={gpu.minor: gpu.name})), names)
    return _first_failure(f"gpu {gpu.minor}", [(said["gpu_start"], _SUPERVISOR), (said["gpu"], _DRIVER)], gpu.model)


def check_network(settings: NetworkSettings, layers: dict[str, object]) -> ProbeOutcome:
    """Make the private network of a job on several machines. No packet is sent."""
    if not layers.get("namespaces") or not layers.get("sockets"):
        return ProbeOutcome("nodes", False, "this worker may not create namespaces", _NAMESPACES)
    try:
        with closing(Network(settings, 0, 1)) as network:
            return ProbeOutcome("nodes", True, f"{network.implementation} at {network.endpoint}")
    except RefusedError as error:
        return ProbeOutcome("nodes", False, str(error.actual), error.next_step or "")


def check_installers(scratch: Path, checks: Iterable[ProbeOutcome]) -> list[ProbeOutcome]:
    """Replace the passed checks of packages and images by those that install and use a wheel and an image."""
    out = []
    for check in checks:
        if check.ok and check.name in ("packages", "image"):
            cause = _install_and_run(scratch, image=check.name == "image")
            out.append(_first_failure(check.name, [(cause, f"{_PIP}. {_SCRATCH}")], "installed and used"))
        else:
            out.append(check)
    return out


def _install_and_run(scratch: Path, *, image: bool) -> str:
    user, log = choose_user(scratch), bytearray()
    with ScratchFolder(scratch, user) as folder, ScratchFolder(scratch, user) as software:
        source, config = folder.path / "software", None
        if image:
            layer = _layer()
            _write(source / "layer-000.0", gzip.compress(layer))
            config = ImageConfig("", (f"sha256:{hashlib.sha256(layer).hexdigest()}",), {}, (), "")
        else:
            _write(source / "keyquorum_check" / "1-py3-none-any.whl", _wheel())
        source.chmod(0o755)
        try:
            install(source, config, software, 64 << 20, user, threading.Event(), log)
        except KeyquorumError as error:
            return f"{error.message}: {_last_line(log)}"
        if image:
            return _run_image(software.work, folder, user)
        setup = Setup(python=software.work / "bin" / "python", readable=(software.work,))
        try:
            run = _run(("python", "-c", "import keyquorum_check"), folder, user, _SMALL, setup)
        except RefusedError as error:
            return f"{error.message}: {error.actual}"
        return _causes(run, ["packages"])["packages"]


def _run_image(root: Path, folder: ScratchFolder, user: int | None) -> str:
    """The image has one program, and gets the machine's Python to run it."""
    python = tuple(map(Path, (*landlock.SYSTEM, *interpreter_folders())))
    try:
        run = _run((f"/{_NAME}",), folder, user, _SMALL, Setup(image=root, readable=python))
    except RefusedError as error:
        return f"overlayfs in a namespace: {error.actual}"
    return _causes(run, ["image"])["image"]


def _run_probes(
    names: list[str], folder: ScratchFolder, user: int | None, resources: Resources, setup: Setup
) -> JobRun:
    program = files(__package__).joinpath("probes.py").read_text("utf-8")
    return _run(("python", "-I", "-c", program, _DATA, *names), folder, user, resources, setup)


def _run(
    command: tuple[str, ...], folder: ScratchFolder, user: int | None, resources: Resources, setup: Setup
) -> JobRun:
    return run_job(command, folder, resources, user=user, cancelled=threading.Event(), setup=setup)


def _causes(run: JobRun, names: Iterable[str]) -> dict[str, str]:
    """Why each probe failed. Only a probe that said so has passed, and has an empty cause."""
    said = dict(line.partition(" ")[::2] for line in run.log.decode(errors="replace").splitlines())
    silent = f"no answer: {run.reason} {_last_line(run.log)}".strip()
    return {name: "" if said.get(name) == "ok" else said.get(name) or silent for name in names}


def _last_line(log: bytearray) -> str:
    return log.decode(errors="replace").strip().rpartition("\n")[2][:200]


def _first_failure(name: str, steps: Iterable[tuple[str, str]], detail: str = "") -> ProbeOutcome:
    for cause, setting in steps:
        if cause:
            return ProbeOutcome(name, False, cause, setting)
    return ProbeOutcome(name, True, detail)


def _greet(listener: socket.socket) -> None:
    """Stands for a destination of the job. No connection leaves the machine."""

    def answer() -> None:
        try:
            with listener, listener.accept()[0] as caller:
                caller.sendall(b".")
        except OSError:
            return  # the probe reports it

    listener.settimeout(_SMALL.wall_seconds)
    threading.Thread(target=answer, daemon=True).start()


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    path.parent.chmod(0o755)
    path.chmod(0o755)


def _layer() -> bytes:
    out, entry = io.BytesIO(), tarfile.TarInfo(_NAME)
    entry.size, entry.mode = len(_IMAGE_PROGRAM), 0o755
    python = tarfile.TarInfo(f"{_NAME}.python")
    python.type, python.linkname = tarfile.SYMTYPE, _PYTHON
    with tarfile.open(fileobj=out, mode="w") as layer:
        layer.addfile(entry, io.BytesIO(_IMAGE_PROGRAM))
        layer.addfile(python)
    return out.getvalue()


def _wheel() -> bytes:
    out, about = io.BytesIO(), "keyquorum_check-1.dist-info"
    with zipfile.ZipFile(out, "w") as wheel:
        wheel.writestr("keyquorum_check.py", "print('packages ok')\n")
        wheel.writestr(f"{about}/METADATA", "Metadata-Version: 2.1\nName: keyquorum_check\nVersion: 1\n")
        wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{about}/RECORD", "")
    return out.getvalue()
