"""A real Prefect flow is killed during its submit, and retried. Its job runs once."""

import os
import signal
import subprocess
import sysconfig
import urllib.request
from pathlib import Path

import pytest

from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.outside.programs import PATIENCE, environment, free_port, program, running
from tests.support.software import write

FLOW = Path(__file__).parents[2] / "examples" / "schedulers" / "prefect_flow.py"
NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
    "PREFECT_CLOUD_ENABLE_ORCHESTRATION_TELEMETRY": "false",
    "PREFECT_TELEMETRY_ENABLE_RESOURCE_METRICS": "false",
    "PREFECT_SERVER_UI_ENABLED": "false",
}
# Prefect's Python finds keyquorum behind its own packages. With DIE, it is killed when its upload has begun.
LAUNCH = f"""
import functools, os, runpy, signal, site, sys
site.addsitedir({sysconfig.get_path("purelib")!r})
import keyquorum

def die(progress):
    if progress.stage is keyquorum.Stage.UPLOAD:
        os.kill(os.getpid(), signal.SIGKILL)

if os.environ.get("DIE"):
    keyquorum.Client.submit = functools.partialmethod(keyquorum.Client.submit, progress=die)
runpy.run_path({str(FLOW)!r}, run_name="__main__")
"""


@pytest.fixture
def prefect(tmp_path):
    """The variables of a Prefect server's clients."""
    port = free_port()
    api = f"http://127.0.0.1:{port}/api"
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ready():
        with direct.open(f"{api}/health", timeout=5):
            return True

    arguments = "server", "start", "--host", "127.0.0.1", "--port", port, "--no-services"
    with running("prefect", *arguments, folder=tmp_path, ready=ready, **NO_TELEMETRY):
        yield {"PREFECT_API_URL": api, **NO_TELEMETRY}


@pytest.mark.timeout(600)
def test_a_flow_that_is_killed_during_its_submit_runs_its_job_once(prefect, tmp_path):
    python = Path(program("prefect")).resolve().with_name("python")
    layout = lay_out(tmp_path / "local")
    settings = 'entrypoint = "sh run.sh"\nclassification = "research"\nregions = "eu"\n'
    folder = write(tmp_path / "job", {"job.toml": settings, "run.sh": 'wc -c <input >"$KEYQUORUM_OUTPUT/size"'})
    (folder / "input").write_bytes(os.urandom(40 << 20))

    def run_flow(number, **more):
        home = tmp_path / f"run-{number}"
        home.mkdir()
        variables = environment(home, KEYQUORUM_PROFILE=str(layout.profile), KEYQUORUM_KEY=KEY, **prefect, **more)
        variables["KEYQUORUM_PASSPHRASE"] = layout.owner_passphrase.read_text()
        command = [python, "-c", LAUNCH, folder, "2027-01-04"]
        done = subprocess.run(
            command, cwd=home, env=variables, capture_output=True, text=True, timeout=PATIENCE, check=False
        )
        assert "HashError" not in done.stderr
        return done

    with Cluster(layout, spawn=forked.Popen) as cluster, Running(layout, cluster).connect() as client:
        client.key_create(KEY)
        killed = run_flow(1, DIE="1")
        assert killed.returncode == -signal.SIGKILL, killed.stderr
        (cut,) = client.jobs()
        assert "its owner's upload" in cut.waits_for

        retries = [run_flow(2), run_flow(3)]
        assert [done.returncode for done in retries] == [0, 0], retries
        (job,) = {done.stdout.strip() for done in retries}
        assert {each.id: each.state for each in client.jobs()} == {cut.id: "cancelled", job: "completed"}
        assert sum(event.state == "claimed" for each in (cut, job) for event in client.watch(each)) == 1
        assert [int(size.read_text()) for size in tmp_path.glob("run-*/result-*/size")] == [40 << 20] * 2
