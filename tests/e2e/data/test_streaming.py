"""Jobs and services read data sets straight from the store."""

import hashlib
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.sandbox import fuse
from keyquorum_local.layout import REGION
from tests.support.agents import Agent, describe
from tests.support.cluster import eventually
from tests.support.machines import platforms
from tests.support.processes.data_store import sealed_file

pytestmark = pytest.mark.slow

WEIGHTS = os.urandom(1 << 20) * 65 + b"end"  # large enough to be read past the kernel's cache
READER = """
import hashlib, mmap, os, sys
top = sys.argv[1] if sys.argv[1:] else os.environ["KEYQUORUM_DATA"] + "/model"
with open(top + "/parts/weights", "rb") as file:
    print(hashlib.file_digest(file, "sha256").hexdigest(), mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)[-3:])
print(sorted(os.listdir(top)), open(top + "/same").read(), os.access(top + "/config", os.W_OK))
"""
SAID = f"{hashlib.sha256(WEIGHTS).hexdigest()} b'end'\n['config', 'parts', 'same'] small False\n"


@pytest.fixture(scope="module")
def client(running, tmp_path_factory):
    top = tmp_path_factory.mktemp("streaming")
    works = fuse.works(top / "probe")
    fuse.unmount_below(top)
    if not works:
        pytest.skip("this process may not mount FUSE")
    (top / "model" / "parts").mkdir(parents=True)
    (top / "model" / "config").write_text("small")
    (top / "model" / "same").symlink_to("config")
    (top / "model" / "parts" / "weights").write_bytes(WEIGHTS)
    with running.connect() as connected:
        for name, source in (("model", top / "model"), ("single", 17 << 20), ("broken", 17 << 20)):
            sealed_file(running.layout, connected, running.key, top / f"{name}.kqs", source)
            connected.data_push(top / f"{name}.kqs")
        yield connected


def submit(running, client, folder, name, code):
    (folder / "main.py").write_text(code)
    (folder / "job.toml").write_text(
        f'entrypoint = "python main.py /data/it"\nclassification = "research"\nregions = ["{REGION}"]\nstream = true\n'
        f'[data]\n{name} = "/data/it"\n'
    )
    return client.submit(folder, key=running.key)


def mounted(running):
    return f"keyquorum-job-{running.cluster.worker.pid}-" in Path("/proc/self/mounts").read_text()


def test_a_job_reads_a_folder_from_the_store(running, client, tmp_path):
    with client.result(submit(running, client, tmp_path, "model", READER), timeout=60) as result:
        assert result.log.decode() == SAID
    assert not mounted(running)


def test_a_job_starts_without_later_blocks_and_cannot_go_on_after_a_changed_one(running, client, tmp_path):
    (block,) = (running.layout.coordinator / "artifacts" / "data" / client.data_set("single").digest).glob("2/*")
    block.write_bytes(bytes(block.stat().st_size))
    with client.result(
        submit(running, client, tmp_path, "single", "print(len(open('/data/it', 'rb').read(9)))")
    ) as done:
        assert done.log == b"9\n"
    lenient = "try:\n    open('/data/it', 'rb').read()\nexcept OSError:\n    pass\n"
    with pytest.raises(KeyquorumError, match="the store has changed block 2"):
        client.result(submit(running, client, tmp_path, "single", lenient), timeout=60)
    eventually(lambda: not mounted(running), "the data set is unmounted")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("platform", "name"), [("as it is", "served"), ("user namespaces", "served-by-a-user")])
def test_a_service_reads_a_folder_from_the_store(running, client, tmp_path, platform, name):
    platforms.require(platform)
    settings = 'entrypoint = "python main.py"\nlogs = true\nstream = true\ndata = ["model"]'
    folder = describe(tmp_path / name, name, settings, files={"main.py": READER})
    client.service_create(folder, key=running.key, until="1h")
    with Agent(running.layout, "exec", f"alice/{name}", under=platforms.PLATFORMS[platform]) as agent:
        agent.ends(0)
        assert SAID in agent.output


def test_programs_of_the_machine_read_a_shared_service_from_the_store_until_it_ends(running, client, tmp_path):
    if os.geteuid():
        pytest.skip("only root can mount for other programs")
    folder = describe(tmp_path, "for-all", 'shared = true\nstream = true\ndata = ["model", "broken"]')
    client.service_create(folder, key=running.key, until="1h")
    (block,) = (running.layout.coordinator / "artifacts" / "data" / client.data_set("broken").digest).glob("2/*")
    block.write_bytes(bytes(block.stat().st_size))
    with Agent(running.layout, "run", "alice/for-all", settings='group = 4711\nmode = "0640"') as agent:
        agent.ready()
        model = agent.files / "data" / "model"
        assert subprocess.check_output([sys.executable, "-c", READER, model], text=True) == SAID
        found = [each.stat() for each in (model, model / "config")]
        assert [(each.st_gid, each.st_mode & 0o777) for each in found] == [(4711, 0o550), (4711, 0o440)]
        with open(model / "parts" / "weights", "rb", buffering=0) as weights:
            with pytest.raises(OSError, match=r"Errno (5|103|107)"):
                (agent.files / "data" / "broken").read_bytes()
            agent.ends(125, "the store has changed block 2")
            with pytest.raises(OSError, match="not connected"):
                os.fstatvfs(weights.fileno())
            with suppress(OSError):  # closing tells the agent, which is gone
                weights.close()


RIGHTS = """
import ctypes, errno
assert not os.path.exists("/dev/fuse")
held = [f"/proc/self/fd/{number}" for number in range(3, 64)]
assert not [each for each in held if os.path.exists(each) and (os.path.isdir(each) or "fuse" in os.readlink(each))]
assert "CapEff:\\t0000000000000000" in open("/proc/self/status").read()
libc = ctypes.CDLL(None, use_errno=True)
assert libc.syscall(430, b"fuse", 0) < 0 and ctypes.get_errno() in (errno.EPERM, errno.ENOSYS)  # fsopen
"""


def test_a_worker_that_is_not_root_streams_in_a_user_namespace(running, client, tmp_path):
    platforms.require("user namespaces")
    worker = running.cluster.worker
    worker.stop()
    try:
        job = submit(running, client, tmp_path, "model", READER + RIGHTS + "print(os.getuid())")
        command = [*platforms.PLATFORMS["user namespaces"], "--die-with-parent", *worker.command, job.id]
        subprocess.run(command, env=worker.environment, check=True, timeout=120)
        with client.result(job, timeout=60) as result:
            assert result.log.decode() == f"{SAID}65532\n"
    finally:
        running.cluster.start([worker])
