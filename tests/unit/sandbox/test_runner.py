"""Tests the runner: how jobs end, which outputs are kept, and that nothing else is left behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.jobs.environment.software_cache import Shelf
from keyquorum_gpu_worker.sandbox import processes, scratch, spare
from keyquorum_gpu_worker.sandbox.processes import children_of
from keyquorum_gpu_worker.sandbox.runner import JobRun, probe, run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base, measure, remove_tree, sweep
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user
from tests.support.cluster import eventually

BASE = choose_base(None)


@pytest.fixture
def folder() -> Iterator[ScratchFolder]:
    with ScratchFolder(BASE, choose_user(BASE)) as made:
        yield made


def run(
    folder: ScratchFolder,
    code: str,
    *arguments: str,
    cancelled: threading.Event | None = None,
    log_bytes: int = 1 << 20,
    wall_seconds: int = 20,
    memory_mib: int = 256,
    output_mib: int = 4,
) -> JobRun:
    (folder.work / "job.py").write_text(textwrap.dedent(code))
    return run_job(
        ("python", "job.py", *arguments),
        folder,
        Resources(cpus=1, memory_mib=memory_mib, gpus=0, wall_seconds=wall_seconds, output_mib=output_mib),
        user=choose_user(BASE),
        cancelled=cancelled or threading.Event(),
        log_bytes=log_bytes,
    )


def test_probe_tells_the_layers() -> None:
    layers = probe(choose_base(None))
    assert layers["seccomp"]
    assert layers["other_user"] or layers["landlock"]


def test_output_log_and_status_of_a_good_job(folder: ScratchFolder) -> None:
    told: list[dict[str, object]] = []
    (folder.work / "job.py").write_text(
        "import os, sys\nprint('out'); print('err', file=sys.stderr)\n"
        "open(os.environ['KEYQUORUM_OUTPUT'] + '/r', 'w').write(sys.argv[1])"
    )
    ended = run_job(
        ("python", "job.py", "an argument"),
        folder,
        Resources(cpus=1, memory_mib=256, gpus=0, wall_seconds=20, output_mib=1),
        user=choose_user(BASE),
        cancelled=threading.Event(),
        confined=told.append,
    )
    assert (ended.outcome, ended.exit_code, ended.reason) == ("completed", 0, "")
    assert ended.log == b"out\nerr\n"
    assert (folder.output / "r").read_text() == "an argument"
    assert told == [ended.layers]


@pytest.mark.parametrize(
    ("code", "exit_code", "reason"),
    [
        ("raise SystemExit(3)", 3, "status 3"),
        ("import os; os.kill(os.getpid(), 11)", -11, "signal 11"),
        ("import os; os.abort()", -6, "signal 6"),
    ],
)
def test_failing_job_keeps_its_log_and_status(folder: ScratchFolder, code: str, exit_code: int, reason: str) -> None:
    ended = run(folder, f"print('before')\n{code}")
    assert (ended.outcome, ended.exit_code) == ("failed", exit_code)
    assert reason in ended.reason
    assert ended.log.startswith(b"before")


def test_log_is_cut_at_its_bound_and_says_so(folder: ScratchFolder) -> None:
    ended = run(folder, "for _ in range(200): print('x' * 9999)", log_bytes=5000)
    assert ended.outcome == "completed"
    assert len(ended.log) < 5100
    assert b"[keyquorum: log cut here, 1995000 bytes more]" in ended.log


@pytest.mark.slow
def test_job_past_its_time_is_ended(folder: ScratchFolder) -> None:
    ended = run(folder, "import time; print('on'); time.sleep(3600)", wall_seconds=1)
    assert ended.outcome == "timeout"
    assert "1 s" in ended.reason
    assert ended.log == b"on\n"


def test_cancelled_job_is_ended(folder: ScratchFolder) -> None:
    cancelled = threading.Event()
    threading.Timer(0.6, cancelled.set).start()
    ended = run(folder, "import time; time.sleep(60)", cancelled=cancelled)
    assert ended.outcome == "cancelled"
    assert ended.seconds < 5


@pytest.mark.parametrize(
    ("entrypoint", "words"), [(("./missing",), "entrypoint"), (("nosuchprogram",), "entrypoint"), (("sub/",), "entry")]
)
def test_entrypoint_that_is_not_there_is_refused(
    folder: ScratchFolder, entrypoint: tuple[str, ...], words: str
) -> None:
    with pytest.raises(RefusedError, match=words) as caught:
        run_job(entrypoint, folder, Resources(1, 64, 0, 5, 1), user=choose_user(BASE), cancelled=threading.Event())
    assert caught.value.reason is Reason.JOB_FAILED


@pytest.mark.slow
def test_executable_of_the_bundle_and_system_programs_run(folder: ScratchFolder) -> None:
    script = folder.work / "go"
    script.write_text("#!/bin/sh\necho from the bundle\n")
    script.chmod(0o755)
    for entrypoint, said in (
        (("./go",), b"from the bundle\n"),
        (("sh", "-c", "echo from the system"), b"from the system\n"),
    ):
        ended = run_job(
            entrypoint, folder, Resources(1, 256, 0, 10, 1), user=choose_user(BASE), cancelled=threading.Event()
        )
        assert (ended.outcome, bytes(ended.log)) == ("completed", said)


def test_folder_is_private_and_prefers_memory(folder: ScratchFolder) -> None:
    assert folder.path.stat().st_mode & 0o777 == 0o711
    assert {(p.stat().st_mode & 0o777) for p in (folder.work, folder.output, folder.tmp)} == {0o700}
    if scratch.file_system_of(Path("/dev/shm")) == "tmpfs":
        assert folder.protection == "memory"


@pytest.mark.slow
def test_a_folder_on_a_disk_is_encrypted_if_its_file_system_can(tmp_path: Path) -> None:
    disk, mounted = tmp_path / "disk", tmp_path / "mounted"
    mounted.mkdir()
    code = """
        import subprocess, sys, threading
        from pathlib import Path
        from keyquorum_core.job.manifest import Resources
        from keyquorum_gpu_worker.sandbox.runner import run_job
        from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder

        with ScratchFolder(Path("mounted"), None) as folder:
            command = ("sh", "-c", "echo secret-text > secret-name; cat secret-name")
            run = run_job(command, folder, Resources(), user=None, cancelled=threading.Event())
            Path("mounted/other").write_text("public-text")
            subprocess.run(["sync", "-f", "mounted"], check=True, env={})  # without eatmydata
            stored = Path("disk").read_bytes()
            print(folder.protection, run.log.decode().strip(), b"secret-" in stored, b"public-text" in stored)
        """
    script = f'mkfs.ext4 -q -O encrypt {disk} 8M >&2 && mount -o loop {disk} {mounted} && echo mounted && exec "$@"'
    command = ["/usr/bin/unshare", "-m", "sh", "-c", script, "sh", sys.executable, "-c", textwrap.dedent(code)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    if not done.stdout:
        pytest.skip(f"no file system can be mounted here: {done.stderr}")
    assert done.stdout.split() == ["mounted", "encrypted", "secret-text", "False", "True"], done.stderr


def test_kept_software_is_deleted_after_its_time_also_for_a_killed_worker(tmp_path: Path) -> None:
    killed, living = Shelf(tmp_path, "killed"), Shelf(tmp_path, "living")
    killed.put("abc", "def", ScratchFolder(tmp_path, None))
    assert (killed.names(), living.take("def", None)) == (["abc"], None)
    living.tend(0.2)
    eventually(lambda: not list(tmp_path.iterdir()), "the entry is deleted")
    living.close()


@pytest.mark.parametrize("target", ["/", "/usr/x", "/etc", "/tmp", "/data/../usr", "data", "/data/a/b"])
def test_a_mount_cannot_hide_anything(folder: ScratchFolder, tmp_path: Path, target: str) -> None:
    setup = Setup(mounts={target: tmp_path, "/data/a": tmp_path})
    with pytest.raises(RefusedError, match="cannot be mounted"):
        run_job(("true",), folder, Resources(), user=None, cancelled=threading.Event(), setup=setup)


def test_configured_scratch_folder_is_never_replaced_by_another(tmp_path: Path) -> None:
    with pytest.raises(UnavailableError, match="scratch folder"):
        choose_base(tmp_path / "absent")
    assert choose_base(tmp_path) == tmp_path


def test_folder_of_any_depth_and_mode_is_removed(tmp_path: Path) -> None:
    top = tmp_path / "top"
    top.mkdir()
    outside = tmp_path / "outside"
    outside.write_text("stays")
    here = os.open(top, os.O_RDONLY)
    for level in range(600):  # together far longer than PATH_MAX, and deeper than any recursion
        os.mkdir("directory-name", dir_fd=here)
        if level % 50 == 0:
            os.symlink(outside, "link", dir_fd=here)
        deeper = os.open("directory-name", os.O_RDONLY, dir_fd=here)
        if level % 7 == 0:
            os.fchmod(here, 0)
        os.close(here)
        here = deeper
    os.close(here)
    remove_tree(top)
    assert not top.exists()
    assert outside.read_text() == "stays"
    remove_tree(top)


def test_sweep_removes_folders_of_dead_workers_only(tmp_path: Path) -> None:
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    dead = tmp_path / f"keyquorum-job-{ended.pid}-{'0' * 16}"
    (dead / "work").mkdir(parents=True)
    (dead / "work" / "secret").write_text("plaintext")
    alive = tmp_path / f"keyquorum-job-1-{'1' * 16}"
    other = tmp_path / "keyquorum-jobs"
    alive.mkdir()
    other.mkdir()
    with ScratchFolder(tmp_path, None) as mine:
        assert sweep(tmp_path) == [dead.name]
        assert mine.path.exists()
    assert sorted(tmp_path.iterdir()) == [alive, other]


def test_sweep_leaves_a_folder_whose_lock_is_held(tmp_path: Path) -> None:
    """A worker in another process namespace looks dead from here."""
    with ScratchFolder(tmp_path, None) as mine:
        disguised = tmp_path / f"keyquorum-job-999999999-{'2' * 16}"
        mine.path.rename(disguised)
        assert sweep(tmp_path) == []
        disguised.rename(mine.path)


@pytest.mark.slow
def test_killed_workers_job_dies_and_its_folder_is_swept(tmp_path: Path) -> None:
    """kill -9 in the middle: the kernel ends the job, the next start removes the plaintext."""
    code = f"""
        import sys, threading
        from pathlib import Path
        from keyquorum_core.job.manifest import Resources
        from keyquorum_gpu_worker.sandbox.runner import run_job
        from keyquorum_gpu_worker.sandbox.specification import choose_user
        from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
        base = Path({str(tmp_path)!r})
        with ScratchFolder(base, choose_user(base)) as folder:
            (folder.work / "job.py").write_text(
                "import time\\nwhile True: time.sleep(0.05); open('alive', 'a').write('x')")
            run_job(("python", "job.py"), folder, Resources(1, 256, 0, 60, 1), user=choose_user(base),
                    cancelled=threading.Event(), confined=lambda layers: print("up", flush=True))
    """
    worker = subprocess.Popen([sys.executable, "-c", textwrap.dedent(code)], stdout=subprocess.PIPE)
    assert worker.stdout is not None
    with worker.stdout:
        assert worker.stdout.readline() == b"up\n"
        while worker.poll() is None and not any(tmp_path.glob("*/work/alive")):
            time.sleep(0.02)
        worker.kill()
        worker.wait()
    (left,) = tmp_path.iterdir()
    marks = left / "work" / "alive"
    deadline = time.monotonic() + 5
    while time.monotonic() < deadline:
        before = marks.stat().st_size
        time.sleep(0.3)
        if marks.stat().st_size == before:
            break
    else:
        pytest.fail("the job outlived its worker")
    assert sweep(tmp_path) == [left.name]
    assert list(tmp_path.iterdir()) == []


def test_measure_sees_depth_and_size(tmp_path: Path) -> None:
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "a" / "b" / "file").write_bytes(bytes(1 << 16))
    held = measure(tmp_path)
    assert (held.entries, held.depth, held.closed) == (3, 3, False)
    assert held.size >= 1 << 16


def test_children_are_found_on_a_kernel_that_does_not_list_them(monkeypatch):
    program = "open('/proc/self/comm', 'w').write(') S 1 ('); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        listed = children_of(os.getpid())
        monkeypatch.setattr(processes, "_LISTS_CHILDREN", False)
        searched = children_of(os.getpid())
        child.communicate(b"\n")
    assert child.pid in searched
    assert sorted(searched) == sorted(listed)


@pytest.fixture
def many_children(monkeypatch):
    """Yields the earlier children, and 20 new ones. The kernel does not list them."""
    monkeypatch.setattr(processes, "_LISTS_CHILDREN", False)
    before = children_of(os.getpid())
    children = [subprocess.Popen(["/bin/sleep", "300"]) for _ in range(20)]
    yield before, {child.pid for child in children}
    for child in children:
        child.kill()
        child.wait()


def test_many_processes_do_not_multiply_the_search(many_children, monkeypatch):
    """While the worker searches, it notices neither a job's memory nor the end of its lease."""
    (before, children), read, kill = many_children, processes._read, os.kill
    paths, searches_before_kill, own = [], [], f"/proc/{os.getpid()}/stat"
    monkeypatch.setattr(processes, "_read", lambda path: paths.append(path) or read(path))
    assert children <= set(processes.descendants(os.getpid()))
    assert paths.count(own) == 1
    monkeypatch.setattr(os, "kill", lambda *what: searches_before_kill.append(paths.count(own)) or kill(*what))
    assert processes.end_all(before) == []
    assert searches_before_kill[0] == 2


def test_processes_are_killed_even_if_the_search_took_all_the_time(many_children):
    before, children = many_children
    assert set(processes.end_all(before, patience=0)) == children
    ended = os.WEXITED | os.WNOHANG | os.WNOWAIT
    deadline = time.monotonic() + 10
    while not all(os.waitid(os.P_PID, child, ended) for child in children):
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize("lists_children", [True, False])
def test_nothing_is_left_running(folder: ScratchFolder, monkeypatch, lists_children) -> None:
    monkeypatch.setattr(processes, "_LISTS_CHILDREN", lists_children)
    before = children_of(os.getpid())
    ended = run(
        folder,
        """
        import os, time
        for _ in range(3):
            if os.fork() == 0:
                os.setsid()
                if os.fork() == 0:
                    os.setsid()
                    time.sleep(300)
                os._exit(0)
        print("left")
        """,
    )
    assert ended.outcome == "completed"
    assert children_of(os.getpid()) == before


@pytest.mark.parametrize("killed", [False, True])
def test_a_job_runs_beside_the_template_or_without_it(folder: ScratchFolder, killed: bool) -> None:
    spare.discard()  # that of an earlier test's worker
    before = set(children_of(os.getpid()))
    spare.prepare()
    spare.prepare()
    (waiting,) = set(children_of(os.getpid())) - before
    if killed:
        os.kill(waiting, signal.SIGKILL)
        os.waitid(os.P_PID, waiting, os.WEXITED | os.WNOWAIT)
    seen: list[int] = []
    (folder.work / "job.py").write_text("import time; print('ready', flush=True); time.sleep(300)")
    cancelled = threading.Event()

    def printed(data: bytes) -> None:
        if not cancelled.is_set():
            seen.extend(set(children_of(os.getpid())) - before)
            cancelled.set()

    resources = Resources(cpus=1, memory_mib=256, gpus=0, wall_seconds=200, output_mib=1)
    user = choose_user(BASE)
    ended = run_job(("python", "job.py"), folder, resources, user=user, cancelled=cancelled, printed=printed)
    assert (ended.outcome, len(set(seen) - {waiting}), waiting in seen) == ("cancelled", 1, not killed)
    assert set(children_of(os.getpid())) - before == (set() if killed else {waiting})
    spare.prepare()
    spare.discard()
    assert set(children_of(os.getpid())) == before
