"""A real Prefect flow is killed during its submit, and retried. Its job runs once."""

import os
import signal
import subprocess
import sysconfig
from pathlib import Path

import pytest

from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.outside.prefect import prefect
from tests.support.outside.programs import PATIENCE, environment, program
from tests.support.software import write

__all__ = ["prefect"]

FLOW = Path(__file__).parents[2] / "examples" / "schedulers" / "prefect_flow.py"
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
