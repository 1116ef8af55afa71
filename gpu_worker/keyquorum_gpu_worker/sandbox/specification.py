"""Determines a job's user, command, environment, limits and permitted files before it starts."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import stat
import sys
import sysconfig
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox import fuse, kernel, landlock, namespaces
from keyquorum_gpu_worker.sandbox.launcher import OWN_FOLDERS, SandboxSpec
from keyquorum_gpu_worker.sandbox.own_root import PRIVATE, inside
from keyquorum_gpu_worker.sandbox.scratch import MAX_ENTRIES, ScratchFolder

GRACE_SECONDS = 30
"""The time from SIGTERM to SIGKILL, as in Kubernetes and Slurm."""
PATH = "/usr/local/bin:/usr/bin:/bin"
NETWORK_PROGRAMS = f"{OWN_FOLDERS}/network"
_PACKAGES = f"{OWN_FOLDERS}/packages"
_OPEN_FILES = 8192
_THREADS_PER_PROCESS = 4
_NO_MOUNTS = (*landlock.SYSTEM, "/dev", "/etc", "/sys", OWN_FOLDERS)
_GPU = re.compile(r"nvidia[0-9]+")
_NEEDED_FOR_ANOTHER_USER = (0, 1, 3, 5, 6, 7)  # chown, dac_override, fowner, kill, setgid, setuid
_JOB_USERS = (61184, 65519)  # systemd's range for dynamic users


@dataclass(frozen=True, slots=True, kw_only=True)
class JobNetwork:
    """The network of a job on several machines. The namespaces are descriptors, which stay the caller's."""

    user_namespace: int | None
    namespace: int
    host_name: str
    hosts: Mapping[str, str]
    """The address of each rank's name."""
    programs: Mapping[str, str]
    """Scripts by their paths in :data:`NETWORK_PROGRAMS`, which comes first in the job's PATH."""
    command: Callable[[tuple[str, ...]], tuple[str, ...]]
    """Returns what to run for an entrypoint."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The resources that a job gets in addition to its folder. An ``image`` needs namespaces."""

    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    gpus: Mapping[int, str] | None = None
    """The N of each /dev/nvidiaN, with its entry in CUDA_VISIBLE_DEVICES. None shows a job with GPUs all of them."""
    readable: tuple[Path, ...] = ()
    """Files and folders that the job may read where they are."""
    mounts: Mapping[str, Path] = field(default_factory=dict)
    """Read-only files and folders, by the absolute paths that the job's owner chose."""
    python: Path = Path(sys.executable)
    image: Path | None = None
    start: str = ""
    """A folder of the image in which the job starts instead of its own."""
    driver: Mapping[str, Path] = field(default_factory=dict)
    """Files of the GPU driver, by their paths in the image."""
    egress: Mapping[str, Callable[[socket.socket], None]] = field(default_factory=dict)
    """For each ``name:port``, a function that takes over the socket at which the job's connections arrive."""
    most_files: int = MAX_ENTRIES
    network: JobNetwork | None = None


def choose_user(scratch: Path) -> int | None:
    """Choose the user ID for a job. None means the worker's own user.

    A job gets another user only if the worker is root with the usual capabilities, and if that user can reach Python
    and the job's folder in ``scratch``.
    """
    if os.geteuid() != 0 or not kernel.has_capabilities(*_NEEDED_FOR_ANOTHER_USER):
        return None
    # The other user must be able to read Python and to reach the job's folder. Namespaces can make closed parent
    # folders accessible, but not a closed Python installation. If this is not possible, the job runs as root without
    # capabilities and under Landlock.
    folders = interpreter_folders()
    if any(os.stat(folder).st_mode & 0o005 != 0o005 for folder in folders):
        return None
    if namespaces.closed_ancestors((*folders, str(scratch.resolve() / "job"))) and not namespaces.allowed():
        return None
    first, last = _JOB_USERS
    user = first + os.getpid() % (last - first + 1)
    return user if _is_mapped(user) else None


def _is_mapped(user: int) -> bool:
    """Whether this user and group ID exists in the current user namespace. Some containers map only a few IDs."""
    for name in ("uid_map", "gid_map"):
        ranges = [line.split() for line in Path(f"/proc/self/{name}").read_text().splitlines()]
        if not any(int(start) <= user < int(start) + int(count) for start, _, count in ranges):
            return False
    return True


@cache
def interpreter_folders() -> tuple[str, ...]:
    """The folders that Python needs: its installation and the environment's packages, with and without resolved
    links."""
    found = {sys.prefix, sys.base_prefix, sys.exec_prefix, sys.base_exec_prefix}
    found |= {sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    found |= {os.path.dirname(os.path.realpath(sys.executable))}
    found |= {os.path.realpath(path) for path in found}
    return tuple(sorted(path for path in found if path != "/" and os.path.isdir(path)))


def _check_mounts(targets: list[str], taken: tuple[str, ...]) -> None:
    for target in targets:
        others = (*_NO_MOUNTS, *taken, *(each for each in targets if each != target))
        plain = target == os.path.normpath("/" + target.lstrip("/"))
        if not plain or inside(target, others) or any(inside(each, [target]) for each in (*others, *PRIVATE)):
            raise RefusedError(
                Reason.JOB_FAILED,
                "data cannot be mounted at this path",
                expected="an absolute path outside of the system's folders and other mounts, such as /data/NAME",
                actual=ascii(target[:80]),
            )


def _python_folder(python: Path, folder: ScratchFolder) -> Path:
    """A folder in which ``python`` and ``python3`` are this interpreter. Virtual environments have one."""
    names = ("python", "python3")
    with contextlib.suppress(OSError):  # a name is missing
        if all(python.samefile(python.parent / name) for name in names):
            return python.parent
    links = folder.path / "bin"
    if not links.exists():
        links.mkdir()
        links.chmod(0o755)
        for name in names:
            (links / name).symlink_to(python)
    return links


def _environment(folder: ScratchFolder, resources: Resources, gpus: Mapping[int, str] | None) -> dict[str, str]:
    threads = str(resources.cpus)
    out = {
        "PATH": PATH,
        "HOME": str(folder.work),
        "TMPDIR": str(folder.tmp),
        "LANG": "C.UTF-8",
        "PYTHONUNBUFFERED": "1",  # otherwise the last output of a killed job would be lost
        "PYTHONFAULTHANDLER": "1",  # a segmentation fault then shows its Python line
        "PYTHONDONTWRITEBYTECODE": "1",
        "KEYQUORUM_OUTPUT": str(folder.output),
        "KEYQUORUM_CHECKPOINT": str(folder.checkpoint),
        "UCX_TLS": "^sysv,cma",  # MPI's transports that the seccomp filter refuses
        "MPIR_CVAR_CH4_CMA_ENABLE": "0",  # the same for MPICH's large messages
        "RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES": str((resources.memory_mib << 20) // 3),  # of the job's memory
    }
    for name in ("OMP", "OPENBLAS", "MKL", "NUMEXPR"):
        out[f"{name}_NUM_THREADS"] = threads
    if resources.gpus:
        devices = os.environ.get("CUDA_VISIBLE_DEVICES") or ",".join(str(number) for number in range(resources.gpus))
        out["CUDA_VISIBLE_DEVICES"] = devices if gpus is None else ",".join(gpus.values())
        out["CUPY_CACHE_DIR"] = str(folder.tmp / "cupy")
        out["TRITON_CACHE_DIR"] = str(folder.tmp / "triton")  # in HOME, it would come back as a result
        out["CUDA_CACHE_PATH"] = str(folder.tmp / "cuda")  # the same for the kernels that the driver compiles
    else:
        out["CUDA_VISIBLE_DEVICES"] = ""
    return out


def _texts(user: int | None, home: Path, addresses: Mapping[str, str]) -> dict[str, str]:
    uid, gid = (os.geteuid(), os.getegid()) if user is None else (user, user)
    hosts = "".join(f"{address} {name}\n" for name, address in addresses.items())
    return {
        "/etc/hosts": f"127.0.0.1 localhost {namespaces.HOST_NAME}\n{hosts}",
        "/etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
        "/etc/passwd": f"job:x:{uid}:{gid}::{home}:/bin/sh\nroot:x:0:0::/:/bin/sh\n",
        "/etc/group": f"job:x:{gid}:\nroot:x:0:\n",
    }


def with_driver_path(environment: Mapping[str, str]) -> dict[str, str]:
    """Add the folder in which only the worker's LD_LIBRARY_PATH finds CUDA's driver, as on Google Kubernetes Engine."""
    folders = os.environ.get("LD_LIBRARY_PATH", "").split(":")
    driver = [folder for folder in folders if os.path.isabs(folder) and os.path.exists(f"{folder}/libcuda.so.1")]
    path = ":".join(filter(None, (environment.get("LD_LIBRARY_PATH"), *driver)))
    return {**environment, "LD_LIBRARY_PATH": path} if driver else dict(environment)


def gpu_devices(gpus: Mapping[int, str] | None) -> list[str]:
    """The chosen GPUs, and the driver's devices that belong to no single GPU."""
    names = [name for name in os.listdir("/dev") if name.startswith("nvidia")]
    chosen = names if gpus is None else [f"nvidia{number}" for number in gpus]
    return [f"/dev/{name}" for name in names if name in chosen or not _GPU.fullmatch(name)]


def device_groups() -> tuple[int, ...]:
    """The groups of GPU devices that only their group can use."""
    groups = set()
    for name in os.listdir("/dev"):
        if name.startswith("nvidia"):
            found = os.stat(f"/dev/{name}")
            if stat.S_ISCHR(found.st_mode) and not found.st_mode & stat.S_IWOTH:
                groups.add(found.st_gid)
    return tuple(sorted(groups - {0}))


def specify(
    entrypoint: tuple[str, ...], folder: ScratchFolder, resources: Resources, user: int | None, setup: Setup
) -> SandboxSpec:
    """Raises :class:`RefusedError` (``JOB_FAILED``) for a mount that would hide something."""
    memory = resources.memory_mib << 20
    environment = {**_environment(folder, resources, setup.gpus), **setup.variables}
    readable = tuple(map(str, setup.readable))
    if setup.image is None:
        programs = setup.python.parent
        if not inside(str(programs), readable):  # the owner's links would show which files the worker has
            programs = _python_folder(setup.python, folder)
        environment["PATH"] = f"{programs}:{environment['PATH']}"
        readable += interpreter_folders()
        if resources.gpus:
            environment = with_driver_path(environment)
        if not inside(str(programs), readable):  # in the owner's packages, it could be a link to anywhere
            readable += (str(programs),)
    _check_mounts(list(setup.mounts), () if setup.image else (*readable, str(folder.path)))
    destinations = [each.split(":") for each in setup.egress]
    addresses = {name: f"127.77.0.{number}" for number, (name, _) in enumerate(destinations, 1)}
    spec = SandboxSpec(
        arguments=entrypoint,
        environment=environment,
        folder=setup.start or str(folder.work),
        readable=readable,
        writable=tuple(map(str, folder.writable)),
        user=user,
        groups=device_groups() if resources.gpus else (),
        memory_bytes=memory,
        file_bytes=2 * max(memory, resources.output_mib << 20),  # above the limits that have a message
        open_files=_OPEN_FILES,
        processes=_THREADS_PER_PROCESS * most_processes(resources),
        cpu_seconds=resources.cpus * (resources.wall_seconds + GRACE_SECONDS) + 1,
        cpus=resources.cpus,
        gpu=resources.gpus > 0,
        devices=(*landlock.DEVICES, *(gpu_devices(setup.gpus) if resources.gpus else ())),
        texts=_texts(user, folder.work, addresses),
        mounts={target: str(source) for target, source in {**setup.mounts, **setup.driver}.items()},
        image=str(setup.image or ""),
        listeners=[(addresses[name], int(port)) for name, port in destinations],
        served=str(folder.served),
        detached=fuse.detached(setup.mounts.values()),
    )
    if setup.network:
        spec = _on_network(spec, setup, setup.network)
    return _at_fixed_place(spec, str(folder.path)) if setup.image or setup.network else spec


def _on_network(spec: SandboxSpec, setup: Setup, network: JobNetwork) -> SandboxSpec:
    path, mounts = spec.environment["PATH"], spec.mounts
    if (packages := setup.python.parents[1]) in setup.readable:  # mpirun expects its programs at one path everywhere
        path, mounts = f"{_PACKAGES}/bin:{path}", {**mounts, _PACKAGES: str(packages)}
    hosts = "".join(f"{address} {name}\n" for name, address in network.hosts.items())
    return replace(
        spec,
        arguments=network.command(spec.arguments),
        environment={**spec.environment, "PATH": f"{NETWORK_PROGRAMS}:{path}"},
        texts={**spec.texts, **network.programs, "/etc/hosts": hosts + spec.texts["/etc/hosts"]},
        mounts=mounts,
        network=(network.user_namespace, network.namespace, network.host_name),
    )


def _at_fixed_place(spec: SandboxSpec, folder: str) -> SandboxSpec:
    """Move the job's folders to a fixed place. At the worker's own path, they could hide a part of an image, and
    would differ between the ranks of a job."""

    def moved(text: str) -> str:
        return text.replace(folder, OWN_FOLDERS)  # the folder's name is random, so nothing else contains it

    own = {moved(path): path for path in spec.readable if inside(path, [folder])}
    return replace(
        spec,
        environment={name: moved(value) for name, value in spec.environment.items()},
        folder=moved(spec.folder),
        readable=tuple(path for path in spec.readable if path not in own.values()),
        writable=tuple(map(moved, spec.writable)),
        sources={moved(path): path for path in spec.writable},
        texts={path: moved(text) for path, text in spec.texts.items()},
        mounts={**spec.mounts, **own},
    )


def most_processes(resources: Resources) -> int:
    """The largest number of processes."""
    return 128 + 32 * min(resources.cpus, 256) + 64 * resources.gpus
