"""Custodians without servers, whose epochs are in the ledger."""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
import os

import pytest

from keyquorum.data.key_requests import make_request
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate, commitment
from keyquorum_core.ceremony.parts import SealedPart
from keyquorum_core.ceremony.plan import OrderedBy, unsigned_plan
from keyquorum_core.ceremony.rebuild import GIFT_TYPE, REBUILD_REQUEST_TYPE, RebuildRequest, seal_gift
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.cancellations import Cancellation
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import peek_payload, sign, sign_many
from keyquorum_core.job.data_notice import POSTPONE, REGISTER, DataNotice
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_core.release.key_request import SignedRequest, sign_key_request
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_custodian.offload import on_the_spot
from keyquorum_custodian.release.gate import ReleaseRequest
from keyquorum_custodian.server.calls.data_sets import DataSetCalls
from tests.support.bed.operator_changes import operators_change
from tests.support.ceremonies import Destroy, Make, certificate_of
from tests.support.policies import ALLOW_ALL
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import knowing_decided, vouch

DAY = 86400
ROTATED = [(1, "retired"), (2, "active")]


@pytest.fixture
def committee(tmp_path):
    with open_committee(tmp_path) as (committee, _):
        yield committee


@pytest.fixture
def five(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        yield committee


def epochs(committee, name="ch-1"):
    return [(row.epoch, row.state) for row in committee.nodes[name].keystore.epochs("key-1")]


def is_valid(committee, content):
    (found,) = {node.changes.index_of(name_of(content).digest) is not None for node in committee.nodes.values()}
    return found


def key_request(committee, epoch, *, new_data):
    """Ask ch-1 for a data key."""
    owner, now = committee.owner, int(committee.clock())
    about = {"purpose": "data", "name": "files", "classification": "internal", "export_control": ""}
    request = make_request(owner, owner.recipient, key_id="key-1", epoch=epoch, now=now, new_data=new_data, **about)
    binding, recipient = (
        SignedRequest(request, request.payload()).binding(),
        hashlib.sha256(request.owner_hpke).hexdigest(),
    )
    leaf = ReleaseEntry(
        job_id=binding.job_id,
        manifest_sha256=binding.subject.hex(),
        recipient_sha256=recipient,
        evidence_sha256=ReleaseEntry.NO_EVIDENCE,
        key_id="key-1",
        epoch=epoch,
        time=now,
        recipient="owner",
    )
    logged = committee.logged(ReleaseRequest(sign_key_request(request, owner.identity), b"", leaf.to_bytes()))
    return committee.nodes["ch-1"].gate.release(logged)


def two_liars(committee):
    return {name: committee.nodes[name].keystore.identity() for name in ("is-1", "no-1")}


def invented(committee, roster, epoch, liars=None):
    """A certificate by the liars alone, and its seeds."""
    liars = liars or two_liars(committee)
    absent = tuple(name for name in committee.ids if name not in liars)
    before = certificate_of(committee, "key-1", 1)[1].digest
    plan = committee.plan("key-1", epoch, kind=CeremonyKind.ROTATE, certificate=before, roster_digest=roster.digest)
    plan = dataclasses.replace(plan, policy=dataclasses.replace(plan.policy, absent_at_most=len(absent)))
    seeds = {index: os.urandom(32) for index in range(plan.quorum.seed_count)}
    found = EpochCertificate(plan, tuple(commitment(plan.ceremony_id, *each) for each in seeds.items()), absent)
    return found, sign_many(list(liars.values()), CERTIFICATE_TYPE, found.to_payload()), seeds


def plant(committee, found, envelope, seeds, liars=None):
    """Offer ch-1 the epoch by a repair that no operator ordered."""
    members = {
        "kind": CeremonyKind.REPAIR,
        "ordered_by": OrderedBy.POLICY,
        "certificate": found.digest,
        "target": "ch-1",
    }
    repair = committee.plan("key-1", found.plan.epoch, **members, quorum=found.plan.quorum, policy=found.plan.policy)
    ceremonies = committee.nodes["ch-1"].ceremonies
    request = ceremonies.propose(unsigned_plan(repair), envelope).statement
    key = RebuildRequest.parse(peek_payload(request, REBUILD_REQUEST_TYPE, "request")).hpke
    gifts = []
    for name, identity in (liars or two_liars(committee)).items():
        gift, sealed = seal_gift(repair, name, seeds, key)
        signed = sign(identity, GIFT_TYPE, gift.to_payload())
        gifts.append((signed, SealedPart(name, "ch-1", sealed)))
    ceremonies.restore(repair.ceremony_id, envelope, gifts)


def notice(committee, change=REGISTER, signer=None, epoch=1):
    signer, now = signer or committee.owner.identity, int(committee.clock())
    committee.clock.now += 1
    files, until = ((), now + DAY) if change == POSTPONE else (("ab" * 32,), 0)
    said = DataNotice("demo", "key-1", epoch, "alice", now * 1000, change, files, until)
    return owners_change(committee, signer, Notice(owner="alice", identity=signer.public, notice=said), replaces="")


@pytest.fixture
def due(tmp_path):
    """Epoch 1 has long been retired, and its policy keeps it only while something depends on it."""
    with open_committee(tmp_path, policy=KeyPolicy(retain_seconds=0)) as (committee, _):
        enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
        committee.clock.now += 31 * DAY
        yield committee


def by_policy(committee):
    return Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY)


def cancellation(committee, ceremony_id, signer=None, **how):
    signer = signer or committee.operator.identity
    return Cancellation(ceremony_id, **how).sign(signer, committee.roster, int(committee.clock()))


def never_got(scene, key_id, epoch, names=("ch-1", "no-1")):
    lose_epoch(scene.committee, key_id, epoch, names)


def lose_epoch(committee, key_id, epoch, names):
    """These custodians are as if they had missed the epoch, or had joined after it."""
    for node in (committee.nodes[name] for name in names):
        node.epochs.remove(key_id, epoch)
        with node.keystore.transaction():
            node.keystore.change(
                "DELETE FROM seeds WHERE ceremony_id = ?", node.keystore.epoch(key_id, epoch).ceremony_id
            )
            node.keystore.change("DELETE FROM epochs WHERE key_id = ? AND epoch = ?", key_id, epoch)
            active = "UPDATE epochs SET state = 'active', retired_at = NULL WHERE key_id = ? AND epoch = ?"
            if node.keystore.newest_epoch(key_id) == node.keystore.epoch(key_id, epoch - 1):
                node.keystore.change(active, key_id, epoch - 1)


def call(node, name, request):
    calls = DataSetCalls()
    calls._node, calls._work = node, on_the_spot
    return asyncio.run(getattr(calls, name)(request, None))


def cancel(committee, ceremony_id):
    enter(committee, Cancellation(ceremony_id).sign(committee.operator.identity, committee.roster, committee.clock.now))


def forbid(committee, action, shown):
    """The custodians in ``shown`` decide a policy under which ch-1 refuses this action."""
    text = f'{ALLOW_ALL}@id("hold") forbid (principal, action == Action::"{action}", resource);'
    body = PolicyBundle.make("custodian", ("ch-1",), {"a.cedar": text}).body()
    committee.ledger.enter(policy := operators_change(committee, "policy", body))
    vouch(committee, shown)
    assert knowing_decided(committee, policy) == set(shown)
