"""Jobs on two machines while a custodian lies or the cluster changes."""

import shutil
import sys

import pytest

from keyquorum.cli import run
from keyquorum.jobs.outcomes.logs import NEXT_ATTEMPT
from keyquorum_local.cluster import Cluster
from tests.adversarial.ranks import faults as parts
from tests.e2e.conftest import job
from tests.support import forked
from tests.support.cluster import Running, lay_out
from tests.support.custodian import THREE
from tests.support.jobs.ranks import KEY, client, command, lines, second, submit

__all__ = ["client", "job", "second"]
pytestmark = pytest.mark.slow

TALK = "(OUT / 'other').write_text(exchange(str(RANK)))"
TALKED = {"other": b"1", "rank-1/other": b"0"}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    layout = lay_out(tmp_path_factory.mktemp("cluster") / "local", custodians=THREE, quorum={"at_least": 2})
    cluster = Cluster(layout, spawn=forked.Popen)
    for process, part in ((cluster.custodians[parts.LIAR], "run_liar"), (cluster.coordinator, "run_coordinator")):
        process.command[:1] = sys.executable, "-c", f"from {parts.__name__} import {part}; {part}({str(layout.root)!r})"
    with cluster:
        yield Running(layout, cluster)


def cause(running, *faults):
    for name in ("lie", "slow"):
        (running.layout.root / name).unlink(missing_ok=True)
    for name in faults:
        (running.layout.root / name).touch()


@pytest.mark.release_check
def test_ranks_outlast_a_rotation_and_a_new_roster_beside_a_liar(running, client, job, tmp_path):
    cause(running, "lie")
    layout, made = running.layout, tmp_path / "roster.json"
    submitted = submit(running, client, job, "print('begun', flush=True); time.sleep(25); " + TALK)
    lines(client, submitted, 2)
    client.key_rotate(KEY)
    signed = f"--operator-key {layout.root}/ops.key.json --passphrase-file {layout.owner_passphrase}"
    assert run(f"roster change {layout.coordinator}/roster.json {signed} --expires 300 --out {made}".split()) == 0
    for place in (layout.coordinator, *map(layout.custodian, running.cluster.custodians)):
        shutil.copy(made, place / "roster.json")
    services = [*running.cluster.custodians.values(), running.cluster.coordinator]
    for each in services:
        each.stop()
    running.cluster.start(services)
    with client.result(submitted, timeout=60) as result:
        assert dict(result.files) == TALKED
    assert NEXT_ATTEMPT not in b"".join(client.logs(submitted))


@pytest.mark.release_check
def test_all_ranks_stop_when_their_job_is_revoked(running, second, client, job, capsys):
    cause(running, "lie")
    submitted = submit(running, client, job, "print('begun', flush=True); time.sleep(100)")
    lines(client, submitted, 2)
    command(running, capsys, "revoke", "job", submitted.id, "--reason", "test")
    with client.result(submit(running, client, job, TALK), timeout=30) as result:  # this needs both workers
        assert dict(result.files) == TALKED


def test_ranks_start_while_an_honest_quorum_answers_within_two_seconds(running, client, job):
    cause(running, "lie", "slow")
    with client.result(submit(running, client, job, TALK), timeout=120) as result:
        assert dict(result.files) == TALKED
