"""A grantee and the coordinator try to get more runs than a grant allows."""

import hashlib
import secrets
from contextlib import closing, suppress
from dataclasses import replace

import pytest

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.entries.types import Run
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_custodian.ledger.reader import EntryReader, open_changes
from tests.support.bed.clock import START
from tests.support.ceremonies import refused
from tests.support.custodian import THREE
from tests.support.data_sets import ListingScene
from tests.support.logs.continuations import continue_with
from tests.support.rights.counted_runs import enter, run_of, show
from tests.support.scenes import changes
from tests.support.scenes.releases_made import prune, release_count


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    made = ListingScene(tmp_path_factory.mktemp("runs"))
    yield made
    made.committee.close()


def limited(scene, runs, **members):
    return scene.grant(runs=runs, to_identity=scene.committee.owner.identity.public.fingerprint, **members)


def ask(scene, grant, job=None, *, new_worker=True):
    if new_worker:
        scene.evidence = scene.committee.evidence(RecipientKey.generate(), Identity.generate())
    return scene.request(grant=grant, job=job)


def reason(node, request):
    with pytest.raises(KeyquorumError) as caught:
        node.gate.release(request)
    assert caught.value.details["check"] == "runs"
    return caught.value.reason


@pytest.mark.slow
def test_custodians_that_never_served_the_grant_refuse_a_run_too_many(scene):
    grant, nodes = limited(scene, 2), scene.committee.nodes
    for names in (("ch-1", "de-1", "se-1"), ("de-1", "se-1", "ch-1")):
        request = enter(scene, ask(scene, grant))
        assert [nodes[name].gate.release(request).custodian for name in names] == list(names)
    for node in nodes.values():  # the count does not depend on the records of releases
        prune(node, later=40 * 86400)
        assert release_count(node.keystore) <= 1
    third = enter(scene, ask(scene, grant))
    assert {reason(node, third) for node in nodes.values()} == {Reason.GRANT}


def test_a_run_outside_the_ledger_gets_nothing(scene):
    scene.refuses(ask(scene, limited(scene, 1)), "LEDGER_UNWITNESSED", "runs")


@pytest.mark.slow
def test_renewals_and_repeated_leaves_are_one_run(scene):
    grant, job = limited(scene, 2), scene.job()
    first = enter(scene, enter(scene, ask(scene, grant, job)))
    scene.node.gate.release(first)
    scene.node.gate.release(enter(scene, ask(scene, grant, job)))
    scene.node.gate.release(first)
    scene.refuses(enter(scene, ask(scene, grant, job)), "GRANT", "runs")


def test_one_worker_key_does_not_share_a_run_between_jobs(scene):
    grant = limited(scene, 1)
    enter(scene, ask(scene, grant))
    other = enter(scene, ask(scene, grant, new_worker=False))
    scene.refuses(other, "GRANT", "runs")


def test_a_quorum_cannot_decide_a_run_because_another_quorum_could_see_a_fork(scene):
    request = enter(scene, ask(scene, limited(scene, 1)), cosigners=("ch-1", "de-1", "se-1"))
    scene.refuses(request, "LEDGER_UNWITNESSED", "runs")
    show(scene)
    assert scene.node.gate.release(request).custodian == "ch-1"


@pytest.mark.slow
def test_the_coordinator_cannot_skip_the_leaf_of_an_earlier_run(scene):
    show(scene)
    grant, log = limited(scene, 1), scene.committee.ledger
    first, second = ask(scene, grant), ask(scene, grant)
    log.append(run_of(first).to_bytes())
    enter(scene, second, first=log.size)
    refused(Reason.LEDGER_UNWITNESSED, scene.node.gate.release, second)
    show(scene)
    scene.refuses(second, "GRANT", "runs")


@pytest.mark.slow
def test_malformed_leaves_and_runs_of_other_grants_do_not_count(scene):
    request, log = ask(scene, limited(scene, 1)), scene.committee.ledger
    wanted = run_of(request)
    log.append(wanted.to_bytes().replace(wanted.job_id.encode(), b"no job"))
    recipient = hashlib.sha256(b"another").hexdigest()
    log.append(Run(grant_id=secrets.token_hex(16), job_id=wanted.job_id, recipient_sha256=recipient, time=1).to_bytes())
    assert scene.node.gate.release(enter(scene, request)).custodian == "ch-1"


def test_a_restart_forgets_neither_a_run_nor_its_decision(scene):
    grant, committee = limited(scene, 1), scene.committee
    request = enter(scene, ask(scene, grant))
    committee.nodes["se-1"].gate.release(request)
    committee.nodes.pop("se-1").close()
    runs, run = committee.open("se-1").gate.checks.runs, run_of(request)
    runs.require_committed(Grant.peek(grant), run.job_id, run.recipient_sha256)
    with pytest.raises(KeyquorumError, match="no runs left"):
        runs.require_left(Grant.peek(grant), run.job_id, "0" * 64)


def test_a_new_ledger_does_not_begin_the_count_again(scene):
    signed = limited(scene, 1)
    enter(scene, ask(scene, signed))
    grant = Grant.peek(signed)
    node = scene.node
    changes = open_changes(node.keystore, replace(node.roster, log_key=LogSigner.generate("demo/next").keys), START + 1)
    reader = EntryReader(node.keystore, node.witness, changes, node.commits, lambda: START + 1)
    with pytest.raises(KeyquorumError, match="older than this ledger"):
        reader.runs.require_left(grant, "a" * 26, "0" * 64)


def test_a_grant_that_is_dated_ahead_has_its_run_in_only_one_ledger(tmp_path):
    """The grant of a request has the date that the grantee wrote, and the coordinator times the continuation."""
    scene, released = ListingScene(tmp_path, THREE, 2), []

    def run():
        request = ask(scene, grant)
        committee.ledger.append(run_of(request).to_bytes())
        changes.show(committee)
        with suppress(KeyquorumError):
            released.append(committee.nodes["ch-1"].gate.release(request))

    with closing(scene.committee) as committee:
        grant = limited(scene, 1, issued_at=START + 20)
        run()
        committee.clock.now += 10
        continue_with(committee, list(committee.ledger.contents))
        committee.clock.now += 10
        run()
    assert len(released) == 1
