"""One custodian of three gives wrong shares to a real client, and the jobs run on a real worker all the same."""

from __future__ import annotations

import shutil
import sys

import pytest

from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.software import write

pytestmark = pytest.mark.slow

THREE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
LIAR = "is-1"
LYING = """
import pathlib, runpy, sys
from keyquorum_custodian.keys.epochs import HeldEpoch

def contributions(self, context, honest=HeldEpoch.contributions, lie=pathlib.Path(sys.argv[1])):
    found = honest(self, context)
    return found | {min(found): lie.read_bytes() * 32} if lie.read_bytes() else found

HeldEpoch.contributions, sys.argv = contributions, sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs a custodian whose first contribution is the byte in a file, unless that is empty."""
SETTINGS = """
entrypoint = ["python", "main.py"]
classification = "research"
evidence = ["sev-snp"]
resources = {cpus = 1, memory_mib = 512, gpus = 0, wall_seconds = 120, output_mib = 8}
"""
JOBS = 4
"""The owner takes the wrong key for about half of them."""


@pytest.fixture(scope="module")
def lie(tmp_path_factory):
    file = tmp_path_factory.mktemp("lie") / "byte"
    file.touch()
    return file


@pytest.fixture(scope="module")
def running(tmp_path_factory, lie):
    layout = lay_out(tmp_path_factory.mktemp("liar") / "local", custodians=THREE, quorum={"at_least": 2})
    cluster = Cluster(layout, spawn=forked.Popen)
    liar = cluster.custodians[LIAR]
    liar.command = [sys.executable, "-c", LYING, str(lie), *liar.command]
    with cluster:
        with Running(layout, cluster).connect() as client:
            client.key_create(KEY)
        yield Running(layout, cluster)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("later", [b"", b"\x01", b"\x02"], ids=["the truth", "the same lie", "another lie"])
def test_jobs_run_and_their_results_open_whatever_the_liar_says_later(running, lie, tmp_path, later):
    job = write(tmp_path / "job", {"main.py": "print('ran')", "job.toml": SETTINGS})
    running.cluster.worker.stop()
    lie.write_bytes(b"\x01")
    with running.connect() as client:
        client._async._session.grace = 60  # on a busy machine, the third answer can be late
        submitted = [client.submit(job, key=KEY, regions=[running.region]) for _ in range(JOBS)]
    assert all(LIAR in each.suspected and not each.confirmed for each in submitted)
    lie.write_bytes(later)
    running.cluster.start([running.cluster.worker])
    shutil.rmtree(running.layout.root / "state")  # the owner must ask the custodians for the keys again
    with running.connect() as client:
        for each in submitted:
            assert client.wait(each.id, timeout=120) == "completed"
            with client.result(each.id) as result:
                assert result.exit_code == 0
