"""Promise: what the ledger has decided still holds when a continuation, a restore and a new roster meet."""

import dataclasses
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.cli import operators
from keyquorum_runtime.system import process
from tests.support.ceremonies import Rebuild, refused
from tests.support.custodian import PASSPHRASE, save_keys
from tests.support.keys.epochs import DAY, committee, five
from tests.support.logs.continuations import last, revoke
from tests.support.logs.documents import cluster
from tests.support.renewing import NEXT, prepared
from tests.support.scenes import lost_operators, restoring
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import (
    add_witness,
    approve,
    asked,
    continue_log,
    enter_offers,
    knowing_decided,
    next_roster,
    serving,
    vouch,
    withhold_decisions,
)

__all__ = ["cluster", "committee", "five"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("decided_at", ["all", "only the one that is left out"])
def test_a_continuation_that_leaves_a_custodian_with_the_witnesses_needs_approvals(five, decided_at):
    witnesses = (add_witness(five),)
    next_roster(five, witnesses=witnesses)
    if decided_at == "all":
        vouch(five, keys=["w1"])
    else:
        for name in five.ids:
            vouch(five, [name])  # each cosigns, and sees no other cosignature
    five.nodes.pop("no-1").close()
    continue_log(five, last(five.ledger), five.ledger.contents, remove="no-1", witnesses=witnesses)
    vouch(five, keys=["w1"])
    assert all(asked(node, "lost-custodian") for node in five.nodes.values())


def test_custodians_warn_until_the_new_log_has_what_they_keep(committee):
    withhold_decisions(committee)
    revoke(committee)
    continue_log(committee, last(committee.ledger), list(committee.ledger.contents)[:-1])
    vouch(committee)
    for node in committee.nodes.values():
        approve(node, "continuation")
    vouch(committee)
    node = committee.nodes["ch-1"]
    assert "the new ledger lacks 1 changes" in node.ledger_warnings()[0]
    enter_offers(committee, "ch-1")
    vouch(committee)
    assert node.ledger_warnings() == []


@pytest.mark.quick
def test_a_roster_in_the_ledger_stops_the_recovery_of_operators(committee):
    before, node = committee.roster, committee.nodes["ch-1"]
    rival = lost_operators.next_roster(committee, save_keys(committee.folder, "per", "operator"))
    node.operator_recovery.announce(rival)
    veto = dataclasses.replace(
        before, version=before.version + 1, previous=before.digest, first_roster=before.cluster_id
    )
    committee.ledger.enter(sign_roster(veto, [each.identity for each in committee.operators]))
    committee.clock.now += 7 * DAY + 1
    vouch(committee)
    refused(Reason.ROSTER, node.operator_recovery.sign, rival)
    refused(Reason.ROSTER, committee.nodes["no-1"].operator_recovery.announce, rival)


def test_custodians_that_were_cut_off_from_the_operators_roster_do_not_sign_for_new_ones(five):
    next_roster(five, witnesses=(add_witness(five),))
    vouch(five, keys=["w1"])
    informed, corrupt, cut_off = five.ids[:1], five.ids[1:3], five.ids[3:]
    enter_offers(five, *cut_off)  # without their confirmations, the next roster would wait for them
    rival = lost_operators.next_roster(five, save_keys(five.folder, "per", "operator"))
    for name in cut_off:
        five.nodes[name].operator_recovery.announce(rival)
    veto = lost_operators.next_roster(five, *five.operators)
    five.ledger.enter(veto)
    vouch(five, informed, [*corrupt, "w1"])
    assert knowing_decided(five, veto) == set(informed)
    five.clock.now += 7 * DAY + 1
    assert not serving(five, cut_off)
    for name in cut_off:
        refused(Reason.LEDGER_UNWITNESSED, five.nodes[name].operator_recovery.sign, rival)
        assert not five.nodes[name].operator_recovery.announced.signed_at


def test_a_custodian_signs_for_new_operators_once_its_view_is_current(committee):
    recovery = committee.nodes["ch-1"].operator_recovery
    rival = lost_operators.next_roster(committee, save_keys(committee.folder, "per", "operator"))
    recovery.announce(rival)
    committee.clock.now += 7 * DAY + 1
    refused(Reason.LEDGER_UNWITNESSED, recovery.sign, rival)
    vouch(committee)
    assert recovery.sign(rival) != rival


@pytest.mark.quick
@pytest.mark.parametrize("days", [8, 4000], ids=["the ledger is lost", "the roster has expired"])
def test_a_stopped_custodian_signs_for_new_operators_only_if_its_admin_confirms(committee, monkeypatch, days):
    committee.close()
    committee.clock.now += days * DAY
    rival = lost_operators.next_roster(committee, save_keys(committee.folder, "per", "operator"))
    lost_operators.announce_all(committee, rival, ["ch-1"])
    committee.clock.now += 7 * DAY
    monkeypatch.setattr(operators, "time", SimpleNamespace(time=committee.clock))
    monkeypatch.setattr(operators, "present_secret", lambda *_: PASSPHRASE)
    monkeypatch.setattr(process, "harden", lambda: None)
    (file := committee.folder / "new.json").write_bytes(rival)
    app = typer.Typer()
    app.command()(operators.sign)
    command = [str(file), "--dir", str(committee.directory("ch-1")), "--offline"]
    asked_first = CliRunner().invoke(app, command)
    assert asked_first.exit_code
    assert "by telephone" in asked_first.output
    assert file.read_bytes() == rival
    assert CliRunner().invoke(app, [*command, "--yes"]).exit_code == 0
    assert file.read_bytes() != rival


def test_a_custodian_with_a_rival_roster_gives_no_seeds_to_replaced_keys(five):
    before, renewal = five.roster, prepared(five, "no-1")
    five.close()
    restoring.enrol(five, renewal.card.custodian, NEXT)
    five.ledger.enter(five.roster_envelope)
    rival = dataclasses.replace(five.roster, custodians=before.custodians)  # signed earlier, and given up
    (five.directory("ch-1") / "roster.json").write_bytes(sign_roster(rival, [each.identity for each in five.operators]))
    (five.directory("ch-1") / "rosters" / f"{rival.version}.json").unlink()
    for name in five.ids:
        five.open(name, shown=False)
    enter_offers(five, "no-1")
    vouch(five, five.ids[1:])
    vouch(five, five.ids[:4])
    repair = Rebuild(five, "key-1", 1, "no-1", ordered_by=OrderedBy.POLICY, roster_digest=rival.digest)
    refused(Reason.ROSTER, repair.propose_one, "ch-1")


@pytest.mark.parametrize("lift", ["has failed", "is kept back"])
def test_a_restored_custodian_takes_no_change_that_is_not_valid_in_the_ledger(cluster, lift):
    committee, stolen = cluster.committee, "a" * 64
    enter(committee, revocation := cluster.change("revocations", cluster.body_revoking(stolen)))
    content = cluster.change(
        "revocations", cluster.body_revoking(lifted=[stolen]), revocation, last_moment=int(cluster.clock()) + 60
    )
    cluster.clock.now += 120
    if lift == "has failed":
        committee.ledger.enter(content)
    restoring.wreck_and_restore(committee, "ch-1")
    committee.ledger.enter(committee.roster_envelope)
    for name in committee.ids:
        committee.open(name, shown=False)
    node = committee.nodes["ch-1"]
    restoring.approve(node)
    vouch(committee)
    for each in committee.nodes.values():
        if asked(each, "lost-custodian"):
            approve(each, "lost-custodian")
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, restoring.all_say(committee, "ch-1", nonce), [content])
    vouch(committee)
    assert "ch-1" in serving(committee)
    assert node.bulletins.get(REVOCATIONS).value.find("owner", stolen) is not None
    assert node.revocations.current().find("owner", stolen) is not None  # the ledger lacks the list in its backup
