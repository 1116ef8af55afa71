"""Only the other custodians' recovery statements tell a restored one what became of an epoch outside the ledger."""

import shutil
from contextlib import suppress
from dataclasses import replace

import pytest

from keyquorum_core.backup import recovery_statements
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.ceremonies import Destroy, refused
from tests.support.custodian import THREE
from tests.support.keys.retired_epochs import Job, pass_time, served
from tests.support.legacy.committees import open_older_committee
from tests.support.legacy.older_grants import OlderScene
from tests.support.restores import custodians as disks
from tests.support.restores.custodians import ME, bring_back, hear, offers, return_with
from tests.support.restores.testimonies import every_epoch, return_among_liars, rotate
from tests.support.scenes import restoring, transitions
from tests.support.scenes.changes import enter, let_ledger_decide
from tests.support.scenes.transitions import (
    approve,
    asked,
    vouch,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def custodians(tmp_path):
    made = OlderScene(tmp_path / "cluster", THREE, 2)
    yield made
    made.committee.close()


@pytest.mark.parametrize("size", [3, 5])
def test_a_retirement_in_the_future_keeps_no_epoch_open_for_new_jobs(tmp_path, size):
    with open_older_committee(tmp_path, size) as (committee, clock):
        return_among_liars(committee, ME, no_1=every_epoch("retired", clock.now + 9999 * transitions.DAY))
        if size == 3:
            rotate(committee, kind=CeremonyKind.GENERATE)
        else:
            rotate(committee, present=committee.ids[1:])
        pass_time(committee, 3600)
        assert not served(committee, Job(committee).request())


def test_one_recovery_statement_withholds_an_epoch_that_only_its_author_has_erased(tmp_path):
    with open_older_committee(tmp_path) as (committee, _):
        Destroy(committee, "key-1", 1).approve().propose().erase_one("no-1")
        assert return_among_liars(committee, ME).withhold == {("key-1", 1): ("no-1",)}
        refused(Reason.KEY_STATE, committee.nodes[ME].gate.release, committee.owner_request())


@pytest.mark.parametrize("ledger", [False, True])
def test_a_liar_has_no_epoch_erased_before_its_retention_is_over(tmp_path, ledger):
    """The epoch is from before the upgrade, so both honest custodians take the liar's word that it is retired."""
    lost = "from before the upgrade may be lost"
    with open_older_committee(tmp_path) as (committee, clock):
        if ledger:
            let_ledger_decide(committee)

        def erasure():
            return Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY)

        return_among_liars(committee, ME, no_1=every_epoch("retired", 1))
        return_among_liars(committee, "is-1")
        for name in (ME, "is-1"):
            assert lost not in str(refused(Reason.STATE, erasure().propose_one, name))
        clock.now += 31 * transitions.DAY
        if ledger:
            transitions.vouch(committee)
        rotate(committee, kind=CeremonyKind.GENERATE)
        for name in (ME, "is-1"):
            assert lost not in str(refused(Reason.STATE, erasure().propose_one, name))
        clock.now += 31 * transitions.DAY
        if ledger:  # only the last check still refuses
            assert lost in str(refused(Reason.STATE, erasure().propose))
        else:
            erasure().propose()


def test_operators_destroy_an_epoch_again_that_a_liar_has_listed_as_held(custodians, tmp_path, monkeypatch):
    """This shows a stated limit."""
    c = custodians.committee
    copy = disks.copy_disk(c, tmp_path / "copy")
    Destroy(c, "key-1", 1).approve().erase()
    let_ledger_decide(c)
    liar = c.nodes[c.ids[2]].older_epochs
    entries = tuple(each.removesuffix("/held") + "/held" for each in liar._entries())
    monkeypatch.setattr(liar, "_entries", lambda: entries)
    liar._signed.clear()
    enter(c, *offers(c))
    (copy / "roster.json").write_bytes(c.roster_envelope)
    node = disks.reset_disk(c, copy)
    vouch(c)
    assert node.gate.release(c.owner_request()).custodian == ME
    enter(c, merge(list(Destroy(c, "key-1", 1).approve().propose().consents.values())))
    assert not node.keystore.select("SELECT 1 FROM seeds")


def test_a_late_testimony_that_does_not_count_still_withholds_a_destroyed_epoch(custodians, monkeypatch):
    """Its honest author was restored too, and has not heard everyone."""
    c = custodians.committee
    (_, honest, liar), backup = c.ids, restoring.back_up(c, ME)
    Destroy(c, "key-1", 1).approve().erase()
    restoring.wreck_and_restore(c, honest)
    approve(node := c.open(honest), "restore")
    nonce, _ = node.restoration.challenge()
    said = restoring.all_say(c, honest, nonce, liar)
    refused(Reason.RESTORED, node.restoration.vouch, nonce, said)
    approve(node, "return")
    node.restoration.vouch(nonce, said)
    restoring.wreck_and_restore(c, ME, backup)
    shutil.copytree(c.directory(liar) / "rosters", c.directory(ME) / "rosters", dirs_exist_ok=True)
    approve(c.open_all()[ME], "restore")
    known = c.nodes[liar].restoration.known
    monkeypatch.setattr(c.nodes[liar].restoration, "known", lambda to="": replace(known(to), epochs={}))
    return_with(c, liar)
    let_ledger_decide(c)
    enter(c, *(each for each in offers(c) if name_of(each).topic.kind != "old-epochs"))
    c.nodes[ME].bulletins.accept(disks.revoking(c, 1))
    assert c.nodes[ME].gate.release(c.owner_request()).custodian == ME
    with suppress(KeyquorumError):
        hear(c, honest)
    refused(Reason.KEY_STATE, c.nodes[ME].gate.release, c.owner_request())
    assert "still missing" in str(refused(Reason.RESTORED, hear, c, honest))


def test_a_late_testimony_that_does_not_count_still_retires_an_epoch(custodians):
    c = custodians.committee
    restoring.wreck_and_restore(c, ME)
    approve(node := c.open_all()[ME], "restore")
    return_with(c, c.ids[2])
    late, (nonce, _) = c.nodes[c.ids[1]].restoration, node.restoration.challenge()
    known, now = late.known(ME), int(c.clock.now)
    epochs = {where: replace(each, state="retired", retired_at=now) for where, each in known.epochs.items()}
    said = recovery_statements.RecoveryStatement(c.ids[1], ME, nonce.hex(), now, True, replace(known, epochs=epochs))
    refused(Reason.RESTORED, node.restoration.vouch, nonce, [recovery_statements.sign_testimony(said, late._identity)])
    assert node.keystore.epoch("key-1", 1).state == "retired"


def test_a_liar_that_was_heard_withholds_no_epoch_later(custodians, monkeypatch):
    c = custodians.committee
    restoring.wreck_and_restore(c, ME)
    approve(c.open_all()[ME], "restore")
    return_with(c, liar := c.ids[2])
    known = c.nodes[liar].restoration.known(ME)
    lies = {where: replace(each, state="destroyed") for where, each in known.epochs.items()}
    monkeypatch.setattr(c.nodes[liar].restoration, "known", lambda _: replace(known, epochs=lies))
    refused(Reason.RESTORED, hear, c, liar)
    assert c.nodes[ME].epochs.of("key-1")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["testifies", "is silent"])
def test_a_late_testimony_of_a_destruction_counts_whatever_the_liar_does(custodians, monkeypatch, then):
    scene = custodians
    c = scene.committee
    (_, honest, liar), backup = c.ids, restoring.back_up(c, ME)
    Destroy(c, "key-1", 1).approve().erase()
    let_ledger_decide(c)
    enter(c, *(each for each in offers(c) if name_of(each).topic.kind != "old-epochs"))
    bring_back(scene, backup)
    known = c.nodes[liar].restoration.known
    monkeypatch.setattr(c.nodes[liar].restoration, "known", lambda to="": replace(known(to), epochs={}))
    return_with(c, liar)
    vouch(c)
    for node in c.nodes.values():
        if asked(node, "lost-custodian"):
            approve(node, "lost-custodian")
    vouch(c)
    with suppress(KeyquorumError):
        hear(c, honest, *[liar] * (then == "testifies"))
    refused(Reason.KEY_STATE, scene.node.gate.release, c.owner_request())
