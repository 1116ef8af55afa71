"""Determines a job's user, command, environment, limits and permitted files before it starts."""

from __future__ import annotations

import os
import re
import stat
import sys
import sysconfig
from pathlib import Path

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.jail import kernel, namespaces
from keyquorum_gpu_worker.jail.launcher import JailSpec
from keyquorum_gpu_worker.scratch import JobFolder

__all__ = ["PATH", "check_gpus", "choose_user", "count_gpus", "most_processes", "specify"]

PATH = "/usr/local/bin:/usr/bin:/bin"
_OPEN_FILES = 1024
_GPU = re.compile(r"nvidia[0-9]+")
_NEEDED_FOR_ANOTHER_USER = (0, 1, 3, 5, 6, 7)  # chown, dac_override, fowner, kill, setgid, setuid
_JOB_USERS = (61184, 65519)  # systemd's range for dynamic users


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
    folders = _interpreter_folders()
    if any(os.stat(folder).st_mode & 0o005 != 0o005 for folder in folders):
        return None
    if namespaces.closed_ancestors((*folders, str(scratch.resolve() / "job"))) and not namespaces.allowed():
        return None
    first, last = _JOB_USERS
    user = first + os.getpid() % (last - first + 1)
    return user if _is_mapped(user) else None


def _is_mapped(user: int) -> bool:
    """Whether this user and group ID exists in the present user namespace. Some containers map only a few IDs."""
    for name in ("uid_map", "gid_map"):
        ranges = [line.split() for line in Path(f"/proc/self/{name}").read_text().splitlines()]
        if not any(int(start) <= user < int(start) + int(count) for start, _, count in ranges):
            return False
    return True


def _interpreter_folders() -> tuple[str, ...]:
    """The folders that Python needs: its installation and the environment's packages, with and without resolved
    links."""
    found = {sys.prefix, sys.base_prefix, sys.exec_prefix, sys.base_exec_prefix}
    found |= {sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    found |= {os.path.dirname(os.path.realpath(sys.executable))}
    found |= {os.path.realpath(path) for path in found}
    return tuple(sorted(path for path in found if path != "/" and os.path.isdir(path)))


def _command(entrypoint: tuple[str, ...], work: Path) -> tuple[str, ...]:
    """The command line for an entrypoint.

    ``python`` is the worker's own Python. A name without ``/`` is a program in the system's folders. A name with ``/``
    is a file in the bundle. Raises :class:`RefusedError` (``JOB_FAILED``).
    """
    name, *arguments = entrypoint
    if name in ("python", "python3"):
        return (sys.executable, *arguments)
    candidates = [work / name] if "/" in name else [Path(folder) / name for folder in PATH.split(":")]
    for candidate in candidates:
        if candidate.is_file() and os.access(candidate, os.X_OK):
            return (str(candidate), *arguments)
    raise RefusedError(
        Reason.JOB_FAILED,
        "the job's entrypoint cannot be executed",
        expected="python, a program of the system, or an executable file in the bundle with a / in its name",
        actual=ascii(name[:80]),
    )


def _environment(folder: JobFolder, resources: Resources) -> dict[str, str]:
    threads = str(resources.cpus)
    out = {
        "PATH": PATH,
        "HOME": str(folder.work),
        "TMPDIR": str(folder.tmp),
        "LANG": "C.UTF-8",
        "PYTHONUNBUFFERED": "1",  # otherwise the last output of a killed job would be lost
        "PYTHONDONTWRITEBYTECODE": "1",
        "KEYQUORUM_OUTPUT": str(folder.output),
    }
    for name in ("OMP", "OPENBLAS", "MKL", "NUMEXPR"):
        out[f"{name}_NUM_THREADS"] = threads
    if resources.gpus:
        devices = os.environ.get("CUDA_VISIBLE_DEVICES") or ",".join(str(number) for number in range(resources.gpus))
        out["CUDA_VISIBLE_DEVICES"] = devices
        out["CUPY_CACHE_DIR"] = str(folder.tmp / "cupy")
    else:
        out["CUDA_VISIBLE_DEVICES"] = ""
    return out


def _device_groups() -> tuple[int, ...]:
    """The groups of GPU devices that only their group can use."""
    groups = set()
    for name in os.listdir("/dev"):
        if name.startswith("nvidia"):
            found = os.stat(f"/dev/{name}")
            if stat.S_ISCHR(found.st_mode) and not found.st_mode & stat.S_IWOTH:
                groups.add(found.st_gid)
    return tuple(sorted(groups - {0}))


def count_gpus(devices: Path = Path("/dev")) -> int:
    """The number of GPUs that jobs on this machine can use."""
    return sum(1 for name in os.listdir(devices) if _GPU.fullmatch(name))


def check_gpus(resources: Resources, devices: Path = Path("/dev")) -> None:
    """Raise :class:`RefusedError` (``UNSUPPORTED``) if this machine has fewer GPUs than the manifest requires."""
    found = count_gpus(devices)
    if resources.gpus > found:
        raise RefusedError(
            Reason.UNSUPPORTED,
            "this machine has too few GPUs for the job",
            expected=f"{resources.gpus} GPUs",
            actual=f"{found} GPUs",
            next_step="Use a worker with enough GPUs, or submit the job with fewer GPUs.",
        )


def specify(entrypoint: tuple[str, ...], folder: JobFolder, resources: Resources, user: int | None) -> JailSpec:
    memory = resources.memory_mib << 20
    return JailSpec(
        arguments=_command(entrypoint, folder.work),
        environment=_environment(folder, resources),
        folder=str(folder.work),
        readable=_interpreter_folders(),
        writable=(str(folder.work), str(folder.output), str(folder.tmp)),
        user=user,
        groups=_device_groups() if resources.gpus else (),
        memory_bytes=memory,
        file_bytes=resources.output_mib << 20,
        open_files=_OPEN_FILES,
        processes=most_processes(resources),
        cpu_seconds=resources.cpus * resources.wall_seconds + 1,
        cpus=resources.cpus,
        gpu=resources.gpus > 0,
    )


def most_processes(resources: Resources) -> int:
    """The largest number of threads and processes. It is enough for the thread pools of libraries and the CUDA
    driver."""
    return 128 + 32 * min(resources.cpus, 256) + 64 * resources.gpus
