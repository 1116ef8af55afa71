"""Tests a job whose epoch has a different quorum rule than the worker's roster.

The coordinator supplies the epoch's certificate. The worker trusts it only if its pinned roster confirms it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from keyquorum.cluster import profile
from keyquorum_coordinator.storage.database import RosterRow
from keyquorum_coordinator.storage.index.tables import RecordRow
from keyquorum_coordinator.storage.rosters import keep_roster, older_rosters
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import CeremonyPlan, new_ceremony_id
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import Roster, sign_roster
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.protocol import LeaseTerms
from keyquorum_gpu_worker.cluster.documents import open_documents
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.client_world import CLUSTER, World, the_world
from tests.support.scenes.coordinator import Owner


@pytest.fixture(scope="module")
def world() -> World:
    return the_world().honest()


def successor(world: World) -> Roster:
    """What the worker pins by now: four of five."""
    return world.next_roster(quorum={"at_least": 4})


def plan(world: World, **changes: object) -> CeremonyPlan:
    made = CeremonyPlan(
        new_ceremony_id(),
        "k1",
        1,
        "MLKEM768_X25519",
        CLUSTER,
        world.roster.digest,
        world.quorum,
        int(time.time()),
        KeyPolicy(),
    )
    return replace(made, **changes)  # type: ignore[arg-type]


@pytest.fixture
def job(world: World) -> pb.Job:
    owner = Owner()
    name, manifest = owner.manifest()
    return pb.Job(
        job_id=name,
        manifest=manifest,
        opening=owner.opening(name, b"bundle"),
        certificate=world.certify(plan(world)),
        rosters=[sign_roster(world.roster, [world.operator])],
    )


def test_the_epochs_own_rule_is_what_answers_are_combined_by(world: World, job: pb.Job) -> None:
    pinned = successor(world)
    documents = open_documents(job, pinned, int(time.time()))
    assert documents.rules.quorum == world.quorum
    assert documents.rules.quorum != pinned.quorum_of()
    assert documents.rules.terms == LeaseTerms(3600, 1800)
    job.ClearField("certificate")
    with pytest.raises(KeyquorumError, match="sent no certificate") as caught:
        open_documents(job, pinned, int(time.time()))
    assert caught.value.reason is Reason.UNAVAILABLE


def test_a_certificate_under_a_later_roster_than_the_pinned_one_awaits_confirmation(world: World, job: pb.Job) -> None:
    later = world.next_roster()
    job.certificate = world.certify(plan(world, roster_digest=later.digest))
    documents = open_documents(job, world.roster, int(time.time()))
    assert (documents.rules.quorum, documents.rules.signed_under) == (world.quorum, None)
    assert documents.rules.epoch is not None


@pytest.mark.slow
def test_a_certificate_comes_with_only_the_rosters_that_it_needs_also_after_many(world, job, tmp_path):
    chain = [world.roster]
    for version in range(2, 71):
        chain.append(replace(successor(world), version=version, previous=chain[-1].digest))
    envelopes = [sign_roster(each, [world.operator]) for each in chain]
    engine = create_engine("sqlite://")
    RosterRow.__table__.create(engine)
    RecordRow.__table__.create(engine)
    with Session(engine) as session:
        for roster, envelope in zip(chain, envelopes, strict=True):
            keep_roster(session, roster, envelope)
        assert older_rosters(session, chain[-1], chain[-1].digest) == []
        assert older_rosters(session, chain[-1], chain[-3].digest) == [envelopes[-2], envelopes[-3]]
        job.rosters[:] = older_rosters(session, chain[-1], chain[0].digest)
    engine.dispose()
    assert open_documents(job, chain[-1], int(time.time())).rules.quorum == world.quorum

    for roster, envelope in zip(chain, envelopes, strict=True):  # a client keeps them itself
        (tmp_path / f"{roster.version}.json").write_bytes(envelope)
    assert set(profile._earlier(chain[-1], tmp_path)) == {each.digest for each in chain[:-1]}


def _other_epoch(world: World, job: pb.Job) -> None:
    job.certificate = world.certify(plan(world, key_id="k2"))


def _unsigned(world: World, job: pb.Job) -> None:
    job.certificate = world.certify(plan(world), signers=["ch-1", "de-1"])


def _without_roster(world: World, job: pb.Job) -> None:
    del job.rosters[:]


def _roster_of_its_own(world: World, job: pb.Job) -> None:
    """One that the pinned roster doesn't name as the one before it."""
    easy = replace(world.roster, quorum={"at_least": 2})
    quorum = Quorum(easy.quorum, world.quorum.committee)
    job.certificate = world.certify(plan(world, quorum=quorum, roster_digest=easy.digest))
    job.rosters[0] = sign_roster(easy, [world.operator])


def _easier_rule(world: World, job: pb.Job) -> None:
    """Signed by everyone, for a rule that the roster it names never had."""
    job.certificate = world.certify(plan(world, quorum=Quorum({"at_least": 2}, world.quorum.committee)))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (_other_epoch, Reason.EPOCH),
        (_unsigned, Reason.SIGNATURE_MISSING),
        (_without_roster, Reason.ROSTER),
        (_roster_of_its_own, Reason.ROSTER),
        (_easier_rule, Reason.QUORUM_RULE),
    ],
)
def test_a_certificate_that_the_pinned_roster_does_not_bear_out_is_refused(
    world: World, job: pb.Job, change: Callable[[World, pb.Job], None], reason: Reason
) -> None:
    change(world, job)
    with pytest.raises(KeyquorumError) as caught:
        open_documents(job, successor(world), int(time.time()))
    assert caught.value.reason is reason, caught.value
