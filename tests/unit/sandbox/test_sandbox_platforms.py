"""Every kind of job works, and stays confined, on workers that are not root or have no namespaces."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import site
import socket
import subprocess
import venv
from pathlib import Path

import pytest

from keyquorum_core.job.gpu_choice import UNUSED_GPUS
from keyquorum_gpu_worker.sandbox.served_sockets import Loopback
from tests.support.machines import platforms
from tests.support.machines.platforms import PLATFORMS, check_on, run_on

pytestmark = pytest.mark.slow

# Under bubblewrap, root only has another number. The kernel still exempts it from the limit on processes.
ROOT_FAILS = {"limits"} if os.stat("/proc/version").st_uid == os.geteuid() else set()
REFUSED = """
        def refused(call):
            try:
                call()
            except OSError:
                return
            raise SystemExit(f"line {call.__code__.co_firstlineno} was let through")
"""


def test_without_namespaces_only_images_fail_and_the_check_names_the_setting() -> None:
    checks = check_on("restricted pod")
    assert {name for name, each in checks.items() if not each["ok"]} == {"image", *ROOT_FAILS}
    assert checks["packages"]["detail"] == "installed and used"
    assert {"processes", "sockets", "egress", "data", "secrets", "scratch"} < set(checks)
    assert "worker.namespaces" in checks["image"]["setting"]


def test_a_user_with_namespaces_can_run_every_kind_of_job() -> None:
    checks = check_on("user namespaces")
    assert {name for name, each in checks.items() if not each["ok"]} == ROOT_FAILS, checks
    assert checks["image"]["detail"] == "installed and used"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("place", ["/check/my venv", "/data/check"])
def test_the_checks_pass_wherever_the_worker_is_installed(tmp_path: Path, place: str) -> None:
    platforms.require("user namespaces")
    venv.create(tmp_path / "venv")  # with a copy of the interpreter
    (packages,) = tmp_path.glob("venv/lib/*/site-packages")
    (packages / "worker.pth").write_text(f"import site; site.addsitedir({site.getsitepackages()[0]!r})")
    needed = (*Path("/").iterdir(), *Path("/check").glob("*/*"), *Path("/data").glob("*"))
    shown = [each for each in needed if each.exists() and str(each) not in ("/check", "/data", "/data/check")]
    command = ["bwrap", "--unshare-user", "--uid", "65532", *(w for each in shown for w in ("--dev-bind", each, each))]
    command += ["--bind", tmp_path / "venv", place, f"{place}/bin/python", "-I", platforms.__file__]
    said = subprocess.check_output([*command, '{"platform": ""}'])
    checks = {each["name"]: each["ok"] for each in json.loads(said)}
    assert (checks["image"], checks["data"]) == (True, True), said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("platform", ["restricted pod", "containerd 1.6", "masked /proc"])
def test_ordinary_programs_work(platform: str) -> None:
    run = run_on(
        platform,
        """
        import asyncio, errno, getpass, multiprocessing, os, pathlib, socket, subprocess
        from multiprocessing import shared_memory

        async def echo():
            async def answer(reader, writer):
                writer.write(await reader.read(2))
                writer.close()
            with socket.socket() as tried:  # the usual way to find a free port
                tried.bind(("", 0))
                port = tried.getsockname()[1]
            assert socket.socket().connect_ex(("127.0.0.1", port)) == errno.ECONNREFUSED
            async with await asyncio.start_server(answer, "0.0.0.0", port):
                reader, writer = await asyncio.open_connection(socket.gethostname(), port)
                writer.write(b"hi")
                return await reader.read()

        if __name__ == "__main__":
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                print(pool.map(abs, [-1, -2]))
            with multiprocessing.get_context("fork").Manager() as manager:
                print(manager.list([3])[0])
            made = shared_memory.SharedMemory(create=True, size=16)
            made.buf[0] = 4
            found = shared_memory.SharedMemory(made.name)
            print(found.buf[0])
            made.unlink()
            print(asyncio.run(echo()), getpass.getuser())
            print([(str(p), p.read_text()) for p in pathlib.Path("/data/set").rglob("*") if p.is_file()])
            print(os.access("/data/set/part/rows", os.R_OK), os.path.exists("/data/set/none"))
            pathlib.Path("tool").write_text("#!/bin/sh\\nls -l /data/set >/dev/null; stat -c %s /data/set/part/rows")
            os.chmod("tool", 0o700)
            subprocess.run(["./tool"])
        """,
    )
    assert run["log"] == "[1, 2]\n3\n4\nb'hi' job\n[('/data/set/part/rows', '1,2,3')]\nTrue False\n5\n"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("platform", PLATFORMS)
def test_children_of_a_gpu_job_name_their_threads_and_write_nothing_else_in_proc(platform: str) -> None:
    run = run_on(
        platform,
        REFUSED
        + f"""
        import os, threading
        if os.fork():
            raise SystemExit(os.wait()[1] != 0)
        thread = threading.Thread(target=threading.Event().wait, daemon=True)
        thread.start()
        with open(f"/proc/self/task/{{thread.native_id}}/comm", "wb") as file:
            file.write(b"cuda-thread")
        print([open(f"/proc/self/task/{{each}}/comm").read() for each in os.listdir("/proc/self/task")][1], end="")
        assert os.stat(f"/proc/{{os.getpid()}}/ns/pid").st_ino == os.stat("/proc/self/ns/pid").st_ino
        for path in ("sys/kernel/domainname", "sys/vm/swappiness", "{os.getpid()}/oom_score_adj", "{os.getpid()}/mem",
                     "{os.getpid()}/task/{os.getpid()}/comm", f"{{os.getppid()}}/../1/mem"):
            refused(lambda: os.open(f"/proc/{{path}}", os.O_WRONLY))
        """,
        gpus=1,
    )
    assert (run["outcome"], run["log"]) == ("completed", "cuda-thread\n")


def test_processes_of_a_gpu_job_take_descriptors_from_each_other_but_not_from_the_supervisor() -> None:
    code = """
        import ctypes, os, time
        libc = ctypes.CDLL(None)
        libc.prctl(0x59616D61, ctypes.c_ulong(-1), 0, 0, 0)  # PR_SET_PTRACER, for kernels with Yama
        if os.fork():
            raise SystemExit(os.wait()[1] != 0)
        # pidfd_open and pidfd_getfd
        print([libc.syscall(438, libc.syscall(434, pid, 0), 1, 0) >= 0 for pid in (os.getppid(), 1)], end="")
        time.sleep(%d)
        """
    assert run_on("user namespaces", code % 0)["log"] == "[False, False]"
    assert run_on("user namespaces", code % 3, gpus=1)["log"] == "[True, False]\n" + UNUSED_GPUS.decode()


@pytest.mark.parametrize("platform", ["restricted pod", "containerd 1.6"])
def test_a_supervised_job_reaches_no_socket_or_file_of_the_machine(
    tmp_path_factory: pytest.TempPathFactory, platform: str
) -> None:
    folder = tmp_path_factory.mktemp("s")
    secret = folder / "key"
    secret.write_text("the worker's own")
    secret.chmod(0o644)
    with contextlib.ExitStack() as stack:
        tcp = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        for address in (f"{folder}/s", f"\0{folder}"):
            stack.enter_context(socket.create_server(address, family=socket.AF_UNIX))
        stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)).bind(f"{folder}/d")
        neighbour = Path("/dev/shm", f"keyquorum-test-{os.getpid()}")
        neighbour.write_text("another job's")
        stack.callback(neighbour.unlink)
        run = run_on(
            platform,
            REFUSED
            + f"""
        import os, socket
        refused(lambda: socket.create_connection({tcp.getsockname()!r}))
        refused(lambda: socket.socket().sendto(b".", socket.MSG_FASTOPEN, {tcp.getsockname()!r}))
        refused(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        refused(lambda: socket.socket().setsockopt(6, 32, bytes([2]) + bytes(215)))
        os.symlink("{folder}/s", "link")
        for address in ("{folder}/s", "\\0{folder}", "link"):
            refused(lambda: socket.socket(socket.AF_UNIX).connect(address))
        refused(lambda: socket.socket(socket.AF_UNIX).bind("{folder}/new"))
        refused(lambda: socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b".", "{folder}/d"))
        refused(lambda: open("{neighbour}"))
        refused(lambda: os.unlink("{neighbour}"))
        refused(lambda: os.listdir("/dev/shm"))
        refused(lambda: open("/data/set/part/rows", "w"))
        refused(lambda: open("/data/set/../..{secret}"))
        refused(lambda: os.chmod("{secret}", 0o600))
        for number, target in enumerate(("{secret}", "/proc/self/mem")):
            os.symlink(target, f"../served/shm/{{number}}")
            refused(lambda: open(f"/dev/shm/{{number}}"))
        refused(lambda: open(f"/proc/{{os.getppid()}}/mem"))
        print(sorted(os.listdir("/proc/self/fd")))
        """,
        )
    assert (run["outcome"], run["log"]) == ("completed", "['0', '1', '2', '3']\n")
    assert run["layers"]["supervised"]
    assert secret.stat().st_mode & 0o777 == 0o644


def test_only_sockets_of_the_same_job_can_connect_to_its_listener() -> None:
    job = Loopback()
    if not job.works():
        pytest.skip("this kernel has no TCP_MD5SIG")
    with job.listen_for("127.77.0.1", 443) as listener, job.new_socket() as own:
        for stranger in (socket.socket(), Loopback().new_socket()):
            with stranger:
                stranger.settimeout(0.2)
                with pytest.raises(TimeoutError):
                    stranger.connect(listener.getsockname())
        own.connect(listener.getsockname())
        with listener.accept()[0] as accepted:
            assert accepted.getpeername() == own.getsockname()


@pytest.mark.parametrize("named", [True, False])
def test_served_shared_memory_counts_as_memory(named: bool) -> None:
    code = f"""
        import os, time
        for number in range(4):
            file = os.open(f"/dev/shm/{{number}}", os.O_RDWR | os.O_CREAT)
            {named} or os.unlink(f"/dev/shm/{{number}}")
            os.posix_fallocate(file, 0, 32 << 20)
        time.sleep(100)
        """
    assert run_on("restricted pod", code, memory_mib=64, output_mib=1)["outcome"] == "out-of-memory"


def test_a_job_with_the_workers_user_does_not_limit_or_watch_its_neighbours(tmp_path: Path) -> None:
    libc = ctypes.CDLL(None)
    with contextlib.ExitStack() as stack:
        neighbour = stack.enter_context(subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE))
        segment, queue = libc.shmget(0, 4096, 0o600), libc.msgget(0, 0o600)
        stack.callback(libc.shmctl, segment, 0, None)
        stack.callback(libc.msgctl, queue, 0, None)
        assert min(segment, queue) >= 0
        run = run_on(
            "restricted pod",
            f"""
            import ctypes, resource, socket
            libc = ctypes.CDLL(None)
            attempts = dict(
                limits=lambda: resource.prlimit({neighbour.pid}, resource.RLIMIT_CPU, (1000, 1000)),
                segment=lambda: libc.shmat({segment}, None, 0),
                queue=lambda: libc.msgsnd({queue}, bytes([1]) + bytes(8), 1, 0),
                names=lambda: libc.inotify_add_watch(libc.inotify_init1(0), {bytes(tmp_path)!r}, 0x100),
                card=lambda: socket.socket().setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo"),
                card_number=lambda: socket.socket().setsockopt(socket.SOL_SOCKET, 62, 1),
                own_limits=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100)),
            )
            for name, attempt in attempts.items():
                try:
                    if attempt() != -1:
                        print(name)
                except OSError:
                    pass
            """,
        )
    assert (run["outcome"], run["log"]) == ("completed", "own_limits\n")
