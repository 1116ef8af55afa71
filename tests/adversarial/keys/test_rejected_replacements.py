"""Promise: a custodian gives seeds to a replacement only with its own admin's approval, also after a rotation."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from contextlib import closing

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import (
    CERTIFICATE_TYPE,
    COMMITMENTS_TYPE,
    PARTS_TYPE,
    new_parts,
)
from keyquorum_core.ceremony.parts import CEREMONY_KEY_TYPE, CeremonyKey, parts_header, seal_parts
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import peek_payload, sign
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import Reason
from keyquorum_custodian.ceremonies.make import ShareStepAnswer
from tests.support.bed import cluster
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.committee import copy_of_committee, found_committee
from tests.support.ceremonies import Destroy, Make, Rebuild, approve, derived, refused
from tests.support.scenes.changes import enter
from tests.support.scenes.promises import FIVE, open_committee
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import asked, next_roster, vouch

pytestmark = pytest.mark.slow

NEW = "is-1"


def with_other_keys(folder, size):
    with open_committee(folder, size, KeyPolicy(rotate_after_seconds=60)) as (committee, clock):
        enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
        committee.close()
        shutil.rmtree(committee.directory(NEW))
        clock.now += 61
        next_roster(committee, replace=NEW)
        vouch(committee)
        for name, node in committee.nodes.items():
            for row in node.ceremonies.approvals.pending():
                assert size == 3 or name == NEW  # only with "2 of 3" does the roster need the other admins
                node.ceremonies.approvals.decide(row.request_id, row.subject, approve=True)
        vouch(committee)
    return committee


def replaced(folder, size):
    """The roster has other keys for NEW. The ledger has epoch 2, and its rotation is due."""
    return closing(copy_of_committee(with_other_keys, folder, size))


def others(committee):
    return [name for name in committee.ids if name != NEW]


def reject_replacement(committee):
    change = Rebuild(committee, "key-1", 2, NEW, kind=CeremonyKind.REPLACE)
    for name in others(committee):
        refused(Reason.APPROVAL, change.propose_one, name)
        (row,) = asked(committee.nodes[name], "replace")
        committee.nodes[name].ceremonies.approvals.decide(row.request_id, row.subject, approve=False)


def rotate_without_it(committee):
    make = Make.rotate(committee, "key-1", present=others(committee), ordered_by=OrderedBy.POLICY)
    enter(committee, make.confirm().certificate)


def rotate_with_copied_commitments(committee):
    """NEW has no seeds. It takes part by repeating what its co-holders commit to."""
    make = Make.rotate(committee, "key-1", ordered_by=OrderedBy.POLICY)
    plan, identity = make.plan, committee.nodes[NEW].keystore.identity()
    own = CeremonyKey(plan.digest, NEW, RecipientKey.generate(plan.suite).public)
    make.keys[NEW] = sign(identity, CEREMONY_KEY_TYPE, own.to_payload())
    make.propose()
    keys = {name: CeremonyKey.parse(peek_payload(each, CEREMONY_KEY_TYPE, "key")) for name, each in make.keys.items()}
    sealed = seal_parts(plan, NEW, new_parts(plan.quorum, NEW, os.urandom), keys)
    make.shared[NEW] = ShareStepAnswer(
        sign(identity, PARTS_TYPE, parts_header(plan, NEW, keys, sealed).to_payload()), sealed
    )
    make.share()
    said = [json.loads(peek_payload(make.deliver_one(name), COMMITMENTS_TYPE, "them")) for name in others(committee)]
    values = dict(pair for each in said for pair in each["commitments"])
    copy = said[0] | {"custodian": NEW, "commitments": [[n, values[n]] for n in plan.quorum.indices_of(NEW)]}
    make.commitments[NEW] = sign(identity, COMMITMENTS_TYPE, jcs.dumps(copy))
    payload = peek_payload(make.confirm_one("ch-1"), CERTIFICATE_TYPE, "it")
    make.signed[NEW] = sign(identity, CERTIFICATE_TYPE, payload)
    enter(committee, make.confirm().certificate)


def repair(committee, epoch):
    return Rebuild(committee, "key-1", epoch, NEW, ordered_by=OrderedBy.POLICY)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("rotate", "rotations"), [(rotate_without_it, 1), (rotate_with_copied_commitments, 2)])
def test_a_rejected_replacement_gets_no_seeds_by_a_rotation_and_a_repair(tmp_path, rotate, rotations):
    """With "2 of 3", an admin who rejects the new keys also stops their roster."""
    with replaced(tmp_path, 5) as committee:
        reject_replacement(committee)
        for _ in range(rotations):
            rotate(committee)
            committee.clock.now += 61
        refused(Reason.APPROVAL, repair(committee, 2 + rotations).restore)


async def test_an_honest_coordinator_repairs_no_replacement_without_admins(tmp_path):
    committee = found_committee(tmp_path / "committee", FIVE, {"at_least": 3})
    async with with_coordinator(committee, tmp_path / "coordinator") as scene, asyncio.timeout(90):
        await scene.generate()
        await scene.down(NEW)
        shutil.rmtree(committee.directory(NEW))
        await cluster.next_roster(scene, replace=NEW)
        scene.approve(NEW)
        await scene.run(Make.rotate(committee, "key-1").plan)
        store = committee.nodes[NEW].keystore
        while not store.epochs() and not asked(committee.nodes["ch-1"], "replace"):
            await scene.running.server.tending.look(0.2)
            await asyncio.sleep(0.1)
        assert not store.epochs()
        while not store.epochs():
            scene.approve()
            await asyncio.sleep(0.1)


@pytest.mark.quick
def test_no_order_calls_a_real_key_a_canary(tmp_path):
    with replaced(tmp_path, 3) as committee:
        false = KeyPolicy(canary=True)
        replacement = Rebuild(committee, "key-1", 2, NEW, kind=CeremonyKind.REPLACE, policy=false)
        for order in (replacement, Destroy(committee, "key-1", 2, policy=false)):
            assert "policy" in refused(Reason.CEREMONY, order.propose_one, "ch-1").message


def approved(committee, rebuild):
    for name in committee.ids:
        approve(committee, name, rebuild.envelope, rebuild.certificate)
    rebuild.restore()


def settle(committee):
    """Only the admin of NEW approves anything."""
    vouch(committee)
    approvals = committee.nodes[NEW].ceremonies.approvals
    for row in approvals.pending():
        approvals.decide(row.request_id, row.subject, approve=True)
    vouch(committee)
    committee.clock.now += 61


@pytest.mark.sampled(1)
@pytest.mark.parametrize("rotate", [rotate_without_it, rotate_with_copied_commitments])
def test_a_renewal_shows_the_keys_of_a_rejected_replacement(tmp_path, rotate):
    with replaced(tmp_path, 5) as committee:
        reject_replacement(committee)
        rotate(committee)
        renewal = Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE)
        for name in committee.ids:
            approve(committee, name, renewal.envelope)
        enter(committee, renewal.confirm().certificate)
        assert derived(committee, 4)
        shown = "\n".join(committee.nodes["ch-1"].keystore.approval(renewal.id).difference)
        assert committee.roster.custodian(NEW).identity.fingerprint in shown, shown


def test_stolen_keys_that_return_to_the_roster_need_the_admins_again(tmp_path):
    with replaced(tmp_path / "cluster", 5) as committee:
        rotate_without_it(committee)
        approved(committee, repair(committee, 3))
        stolen = committee.roster.custodian(NEW)
        committee.close()
        shutil.move(committee.directory(NEW), tmp_path / "thief")
        next_roster(committee, replace=NEW)
        between = committee.roster.version, committee.roster_envelope
        settle(committee)
        rotate_without_it(committee)
        approved(committee, repair(committee, 4))

        committee.close()
        shutil.rmtree(committee.directory(NEW))
        shutil.move(tmp_path / "thief", committee.directory(NEW))
        enrol(committee, stolen)
        (committee.directory(NEW) / "rosters" / f"{between[0]}.json").write_bytes(between[1])
        committee.ledger.enter(committee.roster_envelope)
        for name in committee.ids:
            committee.open(name, shown=False)
        settle(committee)
        rotate_without_it(committee)
        refused(Reason.APPROVAL, repair(committee, 5).restore)


def test_approved_keys_need_no_admin_after_another_roster(tmp_path):
    with replaced(tmp_path, 5) as committee:
        rotate_without_it(committee)
        approved(committee, repair(committee, 3))
        next_roster(committee)
        settle(committee)
        rotate_without_it(committee)
        repair(committee, 4).restore()
        assert derived(committee, 4)
