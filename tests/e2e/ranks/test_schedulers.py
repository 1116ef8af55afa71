"""The examples with their real packages, and with Slurm if it is on the PATH."""

import json
import math
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.support.machines import lan
from tests.support.outside.programs import program
from tests.support.outside.slurm import slurm_cluster
from tests.support.processes.scheduling import SUM_OF_RANKS, idle, other_worker, submit_script

pytestmark = [
    pytest.mark.release_check,
    pytest.mark.timeout(900),
]
EXAMPLES = Path(__file__).parents[3] / "examples"
SCHEDULERS = EXAMPLES / "schedulers"


@pytest.fixture
def client(running, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    with running.connect() as connected:
        yield connected


def answer(client, job):
    with client.result(job) as result:
        return json.loads(result.files["result.json"])


@pytest.fixture
def slurm(tmp_path, monkeypatch):
    with slurm_cluster(tmp_path, nodes=3) as configuration:
        monkeypatch.setenv("SLURM_CONF", str(configuration))
        yield


def test_slurm_reports_the_exit_code(running, client, slurm, job, tmp_path):
    with idle(running):
        submitted = submit_script(client, job, "sys.exit(42)")
        command = ["sbatch", "--wait", SCHEDULERS / "slurm.sh", submitted.id, running.layout.worker]
        assert subprocess.call(command, cwd=tmp_path, timeout=60) == 42


def test_slurm_places_three_ranks_and_places_them_again_after_a_requeue(running, client, slurm, job, tmp_path):
    lan.require()
    with idle(running):
        submitted = submit_script(client, job, SUM_OF_RANKS, nodes=3)
        command = ["sbatch", "--parsable", "-N3", SCHEDULERS / "slurm_nodes.sh", submitted.id, running.layout.worker]
        number = subprocess.check_output(command, cwd=tmp_path, text=True).strip()
        with closing(client.watch(submitted)) as events:
            assert any("checkpoint 1 saved" in event.detail for event in events)
        subprocess.check_call([program("scontrol"), "requeue", number])
        with client.result(submitted, timeout=180) as result:
            assert dict(result.files) == {"sum": b"3", "rank-1/sum": b"3", "rank-2/sum": b"3"}

        def shown():
            return set(subprocess.check_output([program("scontrol"), "show", "job", number], text=True).split())

        eventually(lambda: "JobState=COMPLETED" in shown(), "Slurm sees the end of all workers", 90)
        assert {"Restarts=1", "NodeList=node[1-3]", "ExitCode=0:0"} < shown()


def test_slurm_reports_the_failure_of_one_rank(running, client, slurm, job, tmp_path):
    lan.require()
    script = "sys.exit(242) if os.environ['KEYQUORUM_RANK'] == '1' else time.sleep(600)"
    with idle(running):
        submitted = submit_script(client, job, script, nodes=2)
        command = ["sbatch", "--wait", "-N2", SCHEDULERS / "slurm_nodes.sh", submitted.id, running.layout.worker]
        assert subprocess.call(command, cwd=tmp_path, timeout=120) == 242


def test_the_sweep_agrees_with_the_exact_solution(running, client):
    jobs = client.submit_array(EXAMPLES / "ising_sweep", "0-9", key=running.key, regions=running.region)
    points = [answer(client, each) for each in jobs.values()]
    for point in points[:3]:
        exact = (1 - math.sinh(2 / point["temperature"]) ** -4) ** (1 / 8)
        assert point["magnetisation"] == pytest.approx(exact, abs=0.01)
    assert points[-1]["magnetisation"] < 0.2


def test_pennylane_finds_the_ground_state(running, client):
    job = client.submit(EXAMPLES / "pennylane_vqe", key=running.key, regions=running.region)
    assert answer(client, job)["energy_hartree"] == pytest.approx(-1.137306, abs=1e-5)


def test_the_training_continues_on_another_worker(running, client, tmp_path):
    with idle(running), other_worker(running, tmp_path):
        job = client.submit(EXAMPLES / "torch_training", key=running.key, regions=running.region)
        with closing(client.watch(job)) as events:
            assert any("checkpoint 1 saved" in event.detail for event in events)
    found = answer(client, job)
    assert found["continued_at"] > 0
    assert found["accuracy"] > 0.99
