"""Promise: seeds go only to the custodian that the current roster names, and only on its own recent request."""

from __future__ import annotations

import hashlib

import pytest

from keyquorum_core.ceremony.parts import SealedPart
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.rebuild import (
    GIFT_TYPE,
    REBUILD_REQUEST_TYPE,
    REQUEST_LIFETIME,
    Gift,
    RebuildRequest,
    open_gift,
)
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import sign
from keyquorum_core.errors import Reason
from tests.support.bed.committee import change_roster
from tests.support.ceremonies import Make, Rebuild, refused
from tests.support.scenes.promises import open_committee
from tests.support.scenes.restoring import wreck_and_restore

pytestmark = pytest.mark.slow

PRESENT = ("ch-1", "ch-2", "jp-1", "no-1")


def request(identity, recipient, plan, time):
    asked = RebuildRequest(plan.digest, plan.target, recipient.public, int(time))
    return sign(identity, REBUILD_REQUEST_TYPE, asked.to_payload())


def test_an_old_repair_does_not_serve_a_rejected_replacement(tmp_path):
    """is-1 was down and was repaired.

    Later another machine replaces it in the roster, but every operator refuses to give it the seeds. The coordinator
    then replays the old repair with the new machine's request.
    """
    with open_committee(tmp_path, 5) as (committee, clock):
        Make.rotate(committee, "key-1", present=PRESENT).activate()
        routine = Rebuild(committee, "key-1", 2, "is-1", ordered_by=OrderedBy.POLICY)
        routine.restore()
        change_roster(committee, replace="is-1")
        stranger = committee.nodes["is-1"].keystore.identity()
        for name in PRESENT:
            asked = request(stranger, RecipientKey.generate(), routine.plan, clock())
            refused(Reason.CEREMONY, committee.nodes[name].ceremonies.give, routine.id, asked)
        change = Rebuild(committee, "key-1", 2, "is-1", kind=CeremonyKind.REPLACE)
        for name in PRESENT:
            ceremonies = committee.nodes[name].ceremonies
            refused(Reason.APPROVAL, change.propose_one, name)
            (row,) = ceremonies.approvals.pending()
            ceremonies.approvals.decide(row.request_id, row.subject, approve=False)
            refused(Reason.APPROVAL, change.propose_one, name)
            asked = request(stranger, RecipientKey.generate(), change.plan, clock())
            refused(Reason.STATE, ceremonies.give, change.id, asked)


def test_a_finished_repair_repeats_its_answer_to_the_same_key_only(tmp_path):
    """The thief of a custodian's identity keys asks within a repair that the custodian itself began."""
    with open_committee(tmp_path, 5) as (committee, clock):
        Make.rotate(committee, "key-1", present=PRESENT).activate()
        repair = Rebuild(committee, "key-1", 2, "is-1", ordered_by=OrderedBy.POLICY).give()
        stolen = committee.nodes["is-1"].keystore.identity()
        for (statement, part), name in zip(repair.gifts, repair.previous_owners, strict=True):
            node = committee.nodes[name]
            refused(
                Reason.CEREMONY,
                node.ceremonies.give,
                repair.id,
                request(stolen, RecipientKey.generate(), repair.plan, clock()),
            )
            assert node.ceremonies.give(repair.id, repair.request) == (statement, part.sealed)
        assert repair.restore_one()


def test_an_old_request_gets_nothing(tmp_path):
    """The coordinator keeps a signed request, and the ceremony open, until it is useful."""
    with open_committee(tmp_path, 5) as (committee, clock):
        Make.rotate(committee, "key-1", present=PRESENT).activate()
        repair = Rebuild(committee, "key-1", 2, "is-1", ordered_by=OrderedBy.POLICY).propose()
        clock.now += REQUEST_LIFETIME + 1
        refused(Reason.STALE, repair.give_one, "ch-1")
        repair.propose_one("is-1")  # asked again, it signs a new one
        assert repair.restore()


def test_what_is_recorded_of_a_repair_opens_with_no_key_that_a_custodian_keeps(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        Make.rotate(committee, "key-1", present=PRESENT).activate()
        repair = Rebuild(committee, "key-1", 2, "is-1", ordered_by=OrderedBy.POLICY)
        repair.restore()
        store = committee.nodes["is-1"].keystore
        refused(Reason.STATE, store.ceremony_key, repair.id)
        for _, part in repair.gifts:
            gift = SealedPart(part.sender, "is-1", part.sealed)
            refused(Reason.CEREMONY, open_gift, repair.plan, gift, store.recipient())


def test_a_huge_gift_does_not_end_the_targets_backups(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        Make.rotate(committee, "key-1", present=PRESENT).activate()
        repair, blob = Rebuild(committee, "key-1", 2, "is-1").give(), bytes(33 << 20)
        gift = Gift(repair.plan.digest, "no-1", "is-1", hashlib.sha256(blob).hexdigest())
        statement = sign(committee.nodes["no-1"].keystore.identity(), GIFT_TYPE, gift.to_payload())
        repair.gifts[-1] = statement, SealedPart("no-1", "is-1", blob)
        repair.restore_one()
        wreck_and_restore(committee, "is-1")
        (kept,) = committee.open("is-1").keystore.accusations()
        assert (kept.custodian, kept.statement) == ("no-1", statement)
