"""Tests the jail: the filter's decision for every system call, what a job can see, and that the jail fails closed."""

from __future__ import annotations

import errno
import json
import os
import platform
import re
import socket
import struct
import subprocess
import sys
import textwrap
import threading
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox import kernel, namespaces, seccomp
from keyquorum_gpu_worker.sandbox.launcher import SandboxSpec
from keyquorum_gpu_worker.sandbox.runner import JobRun, run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base
from keyquorum_gpu_worker.sandbox.specification import choose_user, interpreter_folders

ALLOW, ERRNO, KILL = 0x7FFF0000, 0x00050000, 0x80000000
AUDIT = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
READ = {"x86_64": 0, "aarch64": 63}


def judge(program: bytes, architecture: int, number: int, *arguments: int) -> int:
    """Run the filter over one call, as the kernel's interpreter would (Documentation/networking/filter.rst)."""
    data = struct.pack("=IIQ6Q", number, architecture, 0, *[*arguments, 0, 0, 0, 0, 0, 0][:6])
    at = accumulator = 0
    while True:
        code, if_true, if_false, value = struct.unpack_from("=HBBI", program, 8 * at)
        at += 1
        if code == 0x20:
            accumulator = struct.unpack_from("=I", data, value)[0]
        elif code == 0x54:
            accumulator &= value
        elif code == 0x06:
            return int(value)
        else:
            test = {0x15: accumulator == value, 0x35: accumulator >= value, 0x45: bool(accumulator & value)}[code]
            at += if_true if test else if_false


@pytest.mark.parametrize(("machine", "column"), [("x86_64", 0), ("aarch64", 1)])
def test_filter_refuses_every_listed_call_and_lets_others_pass(machine: str, column: int) -> None:
    program = seccomp.program(machine)
    for table, verdict in ((seccomp.DENIED | seccomp.SOCKETS, errno.EPERM), (seccomp.HIDDEN, errno.ENOSYS)):
        for name, numbers in table.items():
            number = numbers[column]
            if number is not None:
                assert judge(program, AUDIT[machine], number) == ERRNO | verdict, name
    assert judge(program, AUDIT[machine], READ[machine]) == ALLOW


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_filter_kills_another_architectures_calls_and_hides_x32_and_newer_ones(machine: str) -> None:
    program = seccomp.program(machine)
    assert judge(program, 0x40000003, 102) == KILL  # i386's socketcall
    assert judge(program, AUDIT[machine], 0x40000000 | 41) == ERRNO | errno.ENOSYS
    assert judge(program, AUDIT[machine], 463) == ERRNO | errno.ENOSYS


@pytest.mark.parametrize(
    ("machine", "socketpair", "clone", "kill"), [("x86_64", 53, 56, 62), ("aarch64", 199, 220, 129)]
)
def test_filter_judges_some_calls_by_their_arguments(machine: str, socketpair: int, clone: int, kill: int) -> None:
    program, audit = seccomp.program(machine), AUDIT[machine]
    refused = ERRNO | errno.EPERM
    assert judge(program, audit, socketpair, 1, 1) == ALLOW
    assert judge(program, audit, socketpair, 1, 5 | 0x80000) == ALLOW
    assert judge(program, audit, socketpair, 1, 2) == refused  # datagrams could be addressed
    assert judge(program, audit, socketpair, 2, 1) == refused
    assert judge(program, audit, clone, 0x01200011) == ALLOW  # fork
    assert judge(program, audit, clone, 0x10000011) == refused  # a user namespace
    assert judge(program, audit, kill, 1234, 9) == ALLOW
    assert judge(program, audit, kill, 0xFFFFFFFFFFFFFFFF, 9) == refused


def test_filter_allows_memfd_for_gpus_only_and_metadata_only_where_asked() -> None:
    memfd, chmod, chown = 319, 90, 92
    audit = AUDIT["x86_64"]
    assert judge(seccomp.program("x86_64"), audit, memfd) == ERRNO | errno.ENOSYS
    assert judge(seccomp.program("x86_64", gpu=True), audit, memfd) == ALLOW
    assert judge(seccomp.program("x86_64"), audit, chmod) == ALLOW
    assert judge(seccomp.program("x86_64", metadata=False), audit, chmod) == ERRNO  # 0: as if it were done
    assert judge(seccomp.program("x86_64", metadata=False), audit, chown) == ERRNO | errno.EPERM


@pytest.mark.parametrize(("machine", "prlimit"), [("x86_64", 302), ("aarch64", 261)])
def test_a_job_with_the_workers_user_sets_only_its_own_limits(machine: str, prlimit: int) -> None:
    program = seccomp.program(machine, metadata=False)
    for process, limit, allowed in ((0, 4096, True), (7, 0, True), (7, 4096, False), (7, 1 << 32, False)):
        assert judge(program, AUDIT[machine], prlimit, process, 0, limit) == (ALLOW if allowed else ERRNO | errno.EPERM)


@pytest.mark.parametrize(
    ("column", "header"),
    [(0, "/usr/include/x86_64-linux-gnu/asm/unistd_64.h"), (1, "/usr/include/asm-generic/unistd.h")],
)
def test_call_numbers_are_the_kernels(column: int, header: str) -> None:
    if not Path(header).exists():
        pytest.skip(f"no kernel headers: {header}")
    found = dict(re.findall(r"#define __NR(?:3264)?_(\w+)\s+(\d+)", Path(header).read_text()))
    checked = 0
    refused = (seccomp.DENIED, seccomp.SOCKETS, seccomp.HIDDEN, seccomp.MODES, seccomp.OWNERS, seccomp.WATCHES)
    for table in (*refused, seccomp.SUPERVISED):
        for name, numbers in table.items():
            if name in found:
                assert numbers[column] == int(found[name]), name
                checked += 1
    assert checked > 50


def run(tmp_path: Path, code: str, *arguments: str, memory_mib: int = 512) -> tuple[JobRun, str]:
    base = choose_base(None)
    user = choose_user(base)
    with ScratchFolder(base, user) as folder:
        (folder.work / "job.py").write_text(textwrap.dedent(code))
        ended = run_job(
            ("python", "job.py", *arguments),
            folder,
            Resources(cpus=1, memory_mib=memory_mib, gpus=0, wall_seconds=20, output_mib=4),
            user=user,
            cancelled=threading.Event(),
        )
    return ended, ended.log.decode()


def test_job_has_no_environment_descriptors_or_privileges_but_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET_TOKEN", "not for the job")
    ended, log = run(
        tmp_path,
        """
        import json, os, resource
        status = dict(line.split(":", 1) for line in open("/proc/self/status").read().splitlines())
        print(json.dumps({
            "environment": sorted(os.environ),
            "descriptors": sorted(int(n) for n in os.listdir("/proc/self/fd"))[:-1],
            "user": os.getuid(), "groups": os.getgroups(), "session": os.getsid(0) != 0,
            "capabilities": [status[n].strip() for n in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")],
            "no_new_privs": status["NoNewPrivs"].strip(), "seccomp": status["Seccomp"].strip(),
            "core": resource.getrlimit(resource.RLIMIT_CORE), "cwd": os.getcwd() == os.environ["HOME"],
            "stdin": os.read(0, 10).hex(),
        }))
        """,
    )
    assert ended.outcome == "completed", log
    seen = json.loads(log)
    assert "SECRET_TOKEN" not in seen["environment"]
    # LC_CTYPE is what Python itself adds.
    assert set(seen["environment"]) - {"LC_CTYPE"} == {
        *("PATH", "HOME", "TMPDIR", "LANG", "PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE", "KEYQUORUM_OUTPUT"),
        *("KEYQUORUM_CHECKPOINT", "UCX_TLS", "MPIR_CVAR_CH4_CMA_ENABLE", "RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES"),
        *("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS", "CUDA_VISIBLE_DEVICES"),
        "PYTHONFAULTHANDLER",
    }
    assert seen["descriptors"] == [0, 1, 2]
    assert seen["stdin"] == ""
    assert set(seen["capabilities"][:3]) == {"0" * 16}
    assert (seen["no_new_privs"], seen["seccomp"]) == ("1", "2")
    assert seen["core"] == [0, 0]
    assert seen["cwd"]
    assert (seen["user"] != os.getuid()) == (choose_user(choose_base(None)) is not None)
    assert ended.layers["seccomp"]


def test_job_has_no_network_and_no_way_into_other_processes(tmp_path: Path) -> None:
    ended, log = run(
        tmp_path,
        """
        import ctypes, errno, os, platform, socket, sys
        libc = ctypes.CDLL(None, use_errno=True)

        def refused(call, *codes):
            try:
                call()
            except OSError as error:
                assert error.errno in codes, error
            else:
                raise SystemExit(f"was let through: {call}")

        def raw(number, *arguments):
            if libc.syscall(ctypes.c_long(number), *arguments) < 0:
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

        for family in (socket.AF_PACKET, socket.AF_ALG, socket.AF_VSOCK):
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM, socket.SOCK_RAW):
                refused(lambda: socket.socket(family, kind), errno.EPERM)
        refused(lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, 6), errno.EPERM)
        refused(lambda: socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 15), errno.EPERM)
        one, other = socket.socketpair()
        one.sendall(b"x"); assert other.recv(1) == b"x"

        io_uring, ptrace, vm_readv, unshare, keyctl, perf = (
            (425, 101, 310, 272, 250, 298) if platform.machine() == "x86_64" else (425, 117, 270, 97, 219, 241)
        )
        refused(lambda: raw(io_uring, 8, None), errno.ENOSYS)
        for number in (ptrace, vm_readv, unshare, keyctl, perf):
            refused(lambda: raw(number, 0, 0, 0, 0, 0), errno.EPERM)
        refused(lambda: os.kill(-1, 9), errno.EPERM)

        worker = sys.argv[1]
        for name in ("mem", "environ", "maps", "fd/0", "cwd", "root"):
            for look in (open, os.readlink) if "/" in name or name in ("cwd", "root") else (open,):
                refused(lambda: look(f"/proc/{worker}/{name}"), errno.EACCES, errno.EPERM, errno.ENOENT)
        refused(lambda: os.kill(int(worker), 0), errno.EPERM, errno.ESRCH)
        print("confined")
        """,
        str(os.getpid()),
    )
    assert (ended.outcome, log) == ("completed", "confined\n")


def test_job_reads_and_writes_its_own_folders_only(tmp_path: Path) -> None:
    secret = tmp_path / "worker-key.pem"
    secret.write_text("the worker's own")
    secret.chmod(0o644)
    ended, log = run(
        tmp_path,
        """
        import errno, os, pathlib, shutil, sys
        secret, base = sys.argv[1:]

        def refused(call):
            try:
                call()
            except OSError as error:
                assert error.errno in (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOENT), error
            else:
                raise SystemExit(f"was let through: {call}")

        refused(lambda: open(secret).read())
        refused(lambda: open(secret, "w"))
        try:
            os.chmod(secret, 0o600)  # may look as if it were done: see below
        except OSError as error:
            assert error.errno in (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOENT), error
        refused(lambda: os.listdir(os.path.dirname(secret)))
        for place in ("/etc/passwd", "/usr/x", os.path.dirname(sys.executable) + "/x", "/proc/sys/kernel/core_pattern"):
            refused(lambda: open(place, "w"))
        refused(lambda: os.unlink(sys.executable))
        refused(lambda: open("/etc/shadow").read())
        refused(lambda: os.mknod("device", 0o020666, os.makedev(1, 1)))
        refused(lambda: os.listdir("/root"))
        pathlib.Path("here").write_text("x")
        shutil.copy("here", os.environ["KEYQUORUM_OUTPUT"])
        pathlib.Path(os.environ["TMPDIR"], "x").write_text("x")
        assert open("/proc/cpuinfo").read(10) and open("/dev/urandom", "rb").read(4)
        print("confined")
        """,
        str(secret),
        str(tmp_path),
    )
    assert (ended.outcome, log) == ("completed", "confined\n")
    assert secret.stat().st_mode & 0o777 == 0o644
    assert secret.read_text() == "the worker's own"


@pytest.mark.slow
def test_numpy_works_in_the_jail(tmp_path: Path) -> None:
    ended, log = run(
        tmp_path,
        """
        import numpy as np
        a = np.random.default_rng(7).random((200, 200))
        print(np.allclose(np.linalg.inv(a) @ a, np.eye(200)))
        """,
    )
    assert (ended.outcome, log) == ("completed", "True\n")


def launch(
    folder: Path, sabotage: str, code: str = "open('ran', 'w')", readable: tuple[str, ...] = ()
) -> list[dict[str, Any]]:
    """The launcher's report when one of its parts is missing. The job runs ``code``, and its folder is ``folder``."""
    spec = SandboxSpec(
        arguments=(sys.executable, "-c", textwrap.dedent(code)),
        environment={},
        folder=str(folder),
        readable=(*interpreter_folders(), *readable),
        writable=(str(folder),),
        user=None,
        groups=(),
        memory_bytes=1 << 28,
        file_bytes=1 << 20,
        open_files=64,
        processes=64,
        cpu_seconds=5,
        cpus=1,
        gpu=False,
    )
    imports = "import os, sys; from keyquorum_gpu_worker.sandbox import launcher, kernel, landlock, seccomp"
    start = f"{imports}; {sabotage}; launcher.main()"
    reading, writing = os.pipe()
    try:
        subprocess.run(
            [sys.executable, "-I", "-c", start, str(writing)],
            input=spec.to_json(),
            pass_fds=(writing,),
            start_new_session=True,
            capture_output=True,
            timeout=30,
            check=False,
        )
    finally:
        os.close(writing)
    with os.fdopen(reading) as report:
        return [json.loads(line) for line in report]


@pytest.mark.parametrize(
    ("sabotage", "step"),
    [
        ("landlock.landlock_abi = lambda: 0; kernel.unshare = lambda flags: os.close(-1)", "landlock"),
        ("seccomp.architecture = lambda: (_ for _ in ()).throw(OSError(38, 'no table for riscv64'))", "seccomp"),
        ("kernel.no_new_privileges = lambda: (_ for _ in ()).throw(OSError(1, 'no'))", "no new privileges"),
    ],
)
def test_job_that_cannot_be_confined_does_not_run(tmp_path: Path, sabotage: str, step: str) -> None:
    events = launch(tmp_path, sabotage)
    refusal = next(event for event in events if event["event"] == "refused")
    assert refusal["step"] == step
    assert not (tmp_path / "ran").exists()


@pytest.mark.skipif(not namespaces.allowed(), reason="this machine allows no namespaces")
def test_without_landlock_only_what_the_job_may_read_exists(tmp_path: Path) -> None:
    secret, folder = tmp_path / "worker-key.pem", tmp_path / "job"
    secret.write_text("the worker's own")
    folder.mkdir()
    code = f"""
        import errno, os, pathlib, subprocess, tempfile
        assert not os.path.exists({str(secret)!r}), os.listdir(os.path.dirname({str(secret)!r}))
        for path in ("/etc/shadow", "/etc/hostname", "/root/.bashrc", "/var/log", "/sys/kernel", "/dev/mem"):
            assert not os.path.exists(path), path
        for path in ("/usr/x", "/x", "/etc/passwd", "/proc/sys/kernel/core_pattern", os.__file__):
            try:
                open(path, "w")
            except OSError as error:
                assert error.errno in (errno.EROFS, errno.EACCES), (path, error)
            else:
                raise SystemExit(path)
        assert open("/dev/urandom", "rb").read(4) and open("/proc/self/status").read(4) == "Name"
        assert sorted(p for p in os.listdir("/proc") if p.isdigit()) <= ["1", "2", "3"]
        tempfile.TemporaryFile().write(b"x")
        assert subprocess.run(["/bin/sh", "-c", "echo $((1 + 1))"], capture_output=True).stdout == b"2\\n"
        pathlib.Path("ran").write_text("yes")
        """
    events = launch(folder, "landlock.landlock_abi = lambda: 0", code)
    assert events[-1] == {"event": "ended", "code": 0, "signal": 0}, events
    assert events[0]["layers"]["own_root"]
    assert events[0]["layers"]["landlock"] == 0
    assert (folder / "ran").read_text() == "yes"


@pytest.mark.skipif(not namespaces.allowed(), reason="this machine allows no namespaces")
@pytest.mark.parametrize(
    ("kernel_lacks", "sockets"),
    [
        ("pass", True),
        ("landlock.landlock_abi = lambda: 0", True),
        ("landlock.landlock_abi = lambda: min(4, kernel.landlock_abi())", True),
        ("landlock.landlock_abi = lambda: 0; kernel.mount_overlay = lambda *_: os.close(-1)", False),
    ],
)
def test_sockets_of_the_machine_are_out_of_reach(tmp_path_factory, kernel_lacks: str, sockets: bool) -> None:
    """Also a socket in a folder that the job may read, and one that its own user owns."""
    shown, hidden, folder = (tmp_path_factory.mktemp("s") for _ in range(3))
    addresses = [f"{shown}/s", f"{hidden}/s", f"\0{shown}"]
    servers = [socket.create_server(each, family=socket.AF_UNIX) for each in addresses]
    servers.append(socket.create_server(("127.0.0.1", 0)))
    code = f"""
        import os, socket
        assert os.path.exists({addresses[0]!r})
        for address in {[*addresses, servers[-1].getsockname()]!r}:
            try:
                socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET).connect(address)
            except OSError:
                continue
            raise SystemExit(3)
        if {sockets}:
            own = socket.create_server("own", family=socket.AF_UNIX)
            socket.socket(socket.AF_UNIX).connect("own")
        """
    events = launch(folder, kernel_lacks, code, readable=(str(shown),))
    for server in servers:
        server.close()
    assert events[-1] == {"event": "ended", "code": 0, "signal": 0}, events
    assert events[0]["layers"]["sockets"] is sockets


def test_root_without_capabilities_runs_jobs_as_itself(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """As in a container that needs root only for configfs-tsm: it can change no user."""
    monkeypatch.setattr(kernel, "has_capabilities", lambda *numbers: False)
    assert choose_user(tmp_path) is None


def test_architecture_without_a_table_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "riscv64")
    with pytest.raises(OSError, match="does not support riscv64"):
        seccomp.architecture()
