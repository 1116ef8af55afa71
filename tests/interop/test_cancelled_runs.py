"""The examples for real Prefect, Dagster and Airflow cancel their jobs when their runs are cancelled."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.outside.prefect import prefect
from tests.support.outside.programs import FIND_KEYQUORUM, PATIENCE, environment, program, until
from tests.support.software import write

__all__ = ["prefect"]
pytestmark = pytest.mark.timeout(600)

EXAMPLES = Path(__file__).parents[2] / "examples" / "schedulers"


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    layout = lay_out(tmp_path_factory.mktemp("cluster") / "local")
    with Cluster(layout, spawn=forked.Popen) as cluster, Running(layout, cluster).connect() as client:
        client.key_create(KEY)
        yield Running(layout, cluster)


@pytest.fixture
def folder(tmp_path):
    settings = 'entrypoint = "sh run.sh"\nclassification = "research"\nregions = "eu"'
    return write(tmp_path / "job", {"job.toml": settings, "run.sh": "sleep 500"})


@pytest.fixture
def start(running, tmp_path):
    """Starts an orchestrator's command, and ends it after the test."""
    processes = []

    def started(name, *arguments, **variables):
        python = Path(program(name)).resolve().with_name("python")
        variables["PYTHONPATH"] = str(write(tmp_path / "site", {"sitecustomize.py": FIND_KEYQUORUM}))
        variables["KEYQUORUM_PASSPHRASE"] = running.layout.owner_passphrase.read_text()
        variables = environment(tmp_path, KEYQUORUM_PROFILE=str(running.layout.profile), KEYQUORUM_KEY=KEY, **variables)
        processes.append(subprocess.Popen([python, *map(str, arguments)], cwd=tmp_path, env=variables))
        return processes[-1]

    yield started
    for process in processes:
        process.kill()
        process.wait()


def state_after(running, process, number):
    with running.connect() as client:
        (job,) = until(lambda: [job for job in client.jobs() if job.state == "running"], "a running job")
        process.send_signal(number)
        process.wait(PATIENCE)
        return client.wait(job, timeout=60)


def test_prefect(running, start, folder, prefect):
    """Prefect's workers cancel a run with SIGTERM."""
    flow = start("prefect", EXAMPLES / "prefect_flow.py", folder, "monday", **prefect)
    assert state_after(running, flow, signal.SIGTERM) == "cancelled"


def test_dagster(running, start, folder, tmp_path):
    """Dagster terminates a run with SIGINT, and passes that on to the process of each step."""
    settings = {"ops": {"run_abroad": {"config": {"folder": str(folder), "day": "tuesday"}}}}
    write(tmp_path, {"run.yaml": json.dumps(settings), "dagster.yaml": "telemetry: {enabled: false}"})
    words = "-m", "dagster", "job", "execute", "-f", EXAMPLES / "dagster_job.py", "-c", "run.yaml"
    run = start("dagster", *words, DAGSTER_HOME=str(tmp_path), DAGSTER_DISABLE_TELEMETRY="1")
    assert state_after(running, run, signal.SIGINT) == "cancelled"


def test_airflow(running, start, folder, tmp_path):
    """Airflow cancels a run by failing its tasks, except for teardowns. Here, the task without a worker fails."""
    variables = {"AIRFLOW__CORE__DAGS_FOLDER": str(tmp_path / "dags"), "AIRFLOW__CORE__LOAD_EXAMPLES": "false"}
    write(tmp_path / "dags", {"dag.py": (EXAMPLES / "airflow_dag.py").read_text()})
    assert start("airflow", "-m", "airflow", "db", "migrate", **variables).wait(PATIENCE) == 0
    given = json.dumps({"folder": str(folder), "key": KEY, "worker": str(tmp_path / "missing")})
    with running.connect() as client:
        before = {job.id for job in client.jobs()}
        start("airflow", "-m", "airflow", "dags", "test", "keyquorum_job", "--conf", given, **variables).wait(PATIENCE)
        (job,) = (job for job in client.jobs() if job.id not in before)
        assert client.wait(job, timeout=60) == "cancelled"
