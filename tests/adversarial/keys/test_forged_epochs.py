"""Promise: the coordinator and less than a quorum of custodians cannot install a forged epoch at other custodians."""

from __future__ import annotations

import os

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.plan import OrderedBy, unsigned_plan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.errors import Reason
from keyquorum_core.quorum import Quorum
from tests.support.ceremonies import Make, refused
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow


def forge(committee, liars, *, rule=None, epoch=2, absent=None, signers=None):
    """Forge a rotation that never happened. ``liars`` sign it, and claim that the others were absent."""
    plan = committee.plan(
        "key-1",
        epoch,
        kind=CeremonyKind.ROTATE,
        certificate="0" * 64,
        quorum=Quorum(rule, committee.quorum.committee) if rule else committee.quorum,
        policy=KeyPolicy(absent_at_most=64),
    )
    others = tuple(sorted(set(committee.ids) - set(liars))) if absent is None else absent
    forged = EpochCertificate(plan, tuple(os.urandom(32) for _ in range(plan.quorum.seed_count)), others)
    identities = [committee.nodes[name].keystore.identity() for name in signers or liars]
    return forged, sign_many(identities, CERTIFICATE_TYPE, forged.to_payload())


@pytest.mark.parametrize(
    ("size", "liars", "rule", "reason"),
    [
        (5, ("ch-2", "is-1"), {"at_least": 2, "of": ["ch-2", "is-1"]}, Reason.QUORUM_RULE),
        (3, ("is-1",), {"at_least": 2, "of": ["ch-1", "is-1"]}, Reason.SIGNATURE_MISSING),
        (5, ("ch-2", "is-1"), None, Reason.CEREMONY),
    ],
    ids=["a rule of their own", "one of three", "the true rule, the others absent"],
)
@pytest.mark.parametrize("epoch", [2, 2**53 - 1])
def test_a_forged_epoch_is_taken_by_no_custodian(tmp_path, size, liars, rule, reason, epoch):
    with open_committee(tmp_path, size) as (committee, _):
        absent = () if rule and size == 3 else None
        forged, envelope = forge(committee, liars, rule=rule, epoch=epoch, absent=absent)
        for name in set(committee.ids) - set(liars):
            node = committee.nodes[name]
            repair = committee.plan(
                "key-1",
                epoch,
                kind=CeremonyKind.REPAIR,
                ordered_by=OrderedBy.POLICY,
                certificate=forged.digest,
                quorum=forged.plan.quorum,
                target=name,
                policy=forged.plan.policy,
            )
            refused(reason, node.ceremonies.propose, unsigned_plan(repair), envelope)
            assert [(row.epoch, row.state) for row in node.keystore.epochs("key-1")] == [(1, "active")]
            node.gate.release(committee.owner_request())
        assert Make.rotate(committee, "key-1").activate(), "the key's next epoch is made as ever"
