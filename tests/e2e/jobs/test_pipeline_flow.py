"""examples/pipeline under real Prefect: a run is cancelled, repeated, and then repeated again.

It needs a package index and Hugging Face, which the tests in tests/interop cannot reach."""

import re
import signal
import subprocess
from pathlib import Path

import pytest

from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import Running, lay_out
from tests.support.outside.prefect import prefect
from tests.support.outside.programs import FIND_KEYQUORUM, PATIENCE, program, until
from tests.support.pipeline_example import check_out
from tests.support.software import write

__all__ = ["prefect"]
pytestmark = pytest.mark.release_check


@pytest.mark.timeout(600)
def test_a_cancelled_run_cancels_its_job_and_a_rerun_makes_no_second_version(prefect, tmp_path):
    layout = lay_out(tmp_path / "local")
    folder, variables = check_out(tmp_path, layout)
    site = write(tmp_path / "site", {"sitecustomize.py": FIND_KEYQUORUM})
    variables |= {**prefect, "PYTHONPATH": str(site), "PREFECT_HOME": str(tmp_path / "prefect")}
    command = [Path(program("prefect")).resolve().with_name("python"), folder / "home/flow.py", "2027-W02"]

    with Cluster(layout, spawn=forked.Popen) as cluster, Running(layout, cluster).connect() as client:
        client.key_create("demo")
        with subprocess.Popen(command, env=variables) as flow:
            try:
                (first,) = until(lambda: [job for job in client.jobs() if job.state == "running"], "a running job")
            finally:
                flow.send_signal(signal.SIGTERM)  # as Prefect's workers do
        assert client.wait(first, timeout=60) == "cancelled"

        for _ in range(2):
            said = subprocess.check_output(command, env=variables, text=True, timeout=PATIENCE)
            assert re.search(r"tuned: [6-9] of 9 right", said)
            assert sorted(job.state for job in client.jobs()) == ["cancelled", "completed", "completed", "completed"]
            assert {each.reference for each in client.data_sets()} == {"tickets@1", "base@1", "splits@1", "tuned@1"}
            assert [each.name for each in client.services() if each.state == "active"] == ["triage"]
