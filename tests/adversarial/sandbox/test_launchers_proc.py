"""Promise: a job reaches no file of the worker, whichever working directory or program it names."""

import threading
from pathlib import Path

import pytest

from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox.runner import run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base
from keyquorum_gpu_worker.sandbox.specification import choose_user
from tests.support.jobs.bench import bench, folder, with_namespaces
from tests.support.software import docker_archive, image_config, link, shell_layer, tar, write

__all__ = ["bench", "folder"]
pytestmark = pytest.mark.slow


CHMOD = Path("/bin/chmod").read_bytes()


@pytest.mark.sampled(1)
@with_namespaces
@pytest.mark.parametrize("behind_a_link", [False, True])
async def test_an_image_cannot_start_in_a_descriptor_of_the_launcher(bench, folder, behind_a_link):
    """Landlock controls no modes, so this needs no kernel without it."""
    bench.scratch.chmod(0o755)
    chmod = {"data": CHMOD, "mode": 0o755}
    with ScratchFolder(bench.scratch, choose_user(bench.scratch)) as other:
        before = other.work.stat().st_mode
        for number in (3, 4):
            way_out = f"/proc/self/fd/{number}/.."
            layers = [shell_layer(), tar({"bin/chmod": chmod, "app": link(way_out)})]
            start = "/app" if behind_a_link else way_out
            config = image_config(layers, Cmd=["chmod", "777", f".{other.work}"], WorkingDir=start)
            write(folder, {"image.tar": docker_archive(layers, config), "job.toml": 'image = "image.tar"'})
            job = await bench.run(folder)
            assert other.work.stat().st_mode == before
            assert "could not be started: folder" in job.end.reason


@with_namespaces
@pytest.mark.parametrize("program", ["/proc/self/exe", "./link", "./script", "./outer"])
def test_a_job_cannot_run_the_launchers_own_program(program):
    """Its /proc/self/exe would be on a writable mount of the machine."""
    base = choose_base(None)
    user = choose_user(base)
    code = "import os; print('read-only:', os.statvfs('/proc/self/exe').f_flag & os.ST_RDONLY)"
    with ScratchFolder(base, user) as own:
        (own.work / "link").symlink_to("/proc/thread-self/exe")
        for name, text in {"script": f"#! \tlink -I\n{code}", "outer": "#!script"}.items():
            (own.work / name).write_text(text)
            (own.work / name).chmod(0o755)
        run = run_job((program, "-c", code), own, Resources(), user=user, cancelled=threading.Event())
    assert (run.log, run.exit_code) == (b"", 127)
    assert "outside the sandbox" in run.reason
