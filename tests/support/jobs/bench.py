"""Jobs in the real jail, without a cluster."""

import tempfile
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path

import pytest

from keyquorum.jobs.folders.folder import read_folder
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_gpu_worker.sandbox.scratch import choose_base, remove_tree
from keyquorum_gpu_worker.worker import Worker
from tests.support.fakes.fake_worker_service import FakeCluster

with_namespaces = pytest.mark.skipif(not namespaces.allowed(), reason="this machine allows no namespaces")


class Bench:
    """A real worker, with the client's real reading of folders, around a ``FakeCluster``."""

    def __init__(self, cluster, root, scratch, **changes):
        self.cluster, self.scratch = cluster, scratch
        self.config = replace(load_config(cluster.worker_dir(root, scratch=scratch)), **changes)
        self.worker = Worker(self.config)

    async def run(self, folder, **options):
        found, files = read_folder(folder), {}
        for file in found.files:
            with file.open() as opened:
                files[file.name] = opened.read()
        settings = found.settings
        entrypoint = settings.entrypoint or ("python", "main.py")
        job = self.cluster.submit(files, entrypoint, settings.resources, options=replace(settings.options, **options))
        job.end = await self.worker.one(job.id)
        return job


@pytest.fixture
async def bench(tmp_path):
    cluster = FakeCluster()
    await cluster.start()
    scratch = Path(tempfile.mkdtemp(dir=choose_base(None)))
    made = Bench(cluster, tmp_path / "worker", scratch, egress_networks=(ip_network("127.0.0.1/32"),))
    yield made
    await made.worker.close()
    await cluster.stop()
    remove_tree(scratch)


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "job"


SERVICE = """
import dataclasses, json, sys
from keyquorum_gpu_worker.services.watchdog import ConfinedCommand, ServiceFolder, start_watchdog
folder = ServiceFolder.private()
(folder.files / "code").mkdir(parents=True)
command = ConfinedCommand(["/bin/sh", "-c", sys.argv[1]], {}, str(folder.files), [], [], None, [], True)
with start_watchdog(folder, for_command=True) as keeper, keeper.makefile("rw") as lines:
    print(json.dumps({"command": dataclasses.asdict(command)}), file=lines, flush=True)
    lines.read()
"""
