"""The six commands of examples/pipeline lead from a raw table to the answer of a tuned model."""

import re
import shlex
import subprocess
from contextlib import closing
from http.client import HTTPConnection

import pytest

from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.agents import Agent
from tests.support.cluster import Running, lay_out
from tests.support.outside.programs import free_port
from tests.support.pipeline_example import EXAMPLE, TOKEN, check_out, held_out

pytestmark = pytest.mark.slow

WEEK = (EXAMPLE / "week.sh").read_text()


@pytest.fixture
def running(tmp_path):
    """Other tests use the example's names, too."""
    layout = lay_out(tmp_path / "local")
    with Cluster(layout, spawn=forked.Popen) as cluster:
        yield Running(layout, cluster)


def ask(port, text, token=TOKEN):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST", "/", text, {"Authorization": f"Bearer {token}"})
        with connection.getresponse() as response:
            return response.read().decode().strip() if response.status == 200 else response.status


def test_the_guide_shows_these_commands():
    assert WEEK in (EXAMPLE.parents[1] / "docs/guides/owner/pipelines.md").read_text()


@pytest.mark.skipif(not namespaces.allowed(), reason="this process may not create namespaces")
@pytest.mark.timeout(300)
def test_the_week_takes_six_commands(running, tmp_path):
    folder, variables = check_out(tmp_path, running.layout)
    port = free_port()
    *steps, serve = map(shlex.split, WEEK.replace("\\\n", "").replace(":8100", f":{port}").splitlines())
    assert len(steps) == 5
    with running.connect() as client:
        client.key_create("demo")
        for step in steps:
            subprocess.run(step, cwd=folder, env=variables, check=True)
        assert [path.name for path in (folder / "home/report").iterdir()] == ["job.log"]
        assert "example.com" not in (folder / "home/safe.csv").read_text()
        for job in client.jobs(limit=3):
            with client.result(job) as result:
                assert not result.files

        with subprocess.Popen(serve, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True) as forwarding:
            try:
                assert forwarding.stdout.readline(), "no service was created"
                with Agent(running.layout, "exec", "alice/triage") as agent:
                    assert any("listening on" in line for line in forwarding.stdout), agent.output
                    right = sum(ask(port, text) == team for text, team in held_out())
                    assert ask(port, "", token="guess") == 401
            finally:
                forwarding.terminate()
        client.service_revoke("triage")

    report = (folder / "home/report/job.log").read_text()
    base, tuned = map(int, re.fullmatch(r"base: (\d) of 9 right\ntuned: (\d) of 9 right\n", report).groups())
    assert base < tuned == right
