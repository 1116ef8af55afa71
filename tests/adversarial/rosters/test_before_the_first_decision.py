"""Promise: a custodian keeps what was reported as in force, and nothing that replaced keys have signed."""

import shutil
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_core.ceremony.states import Kind
from keyquorum_core.changes.agreement import Outcome
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import UnavailableError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import RELEASE, sign_roster
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.transitions.requests import Requests
from keyquorum_custodian.trust.approvals import Approvals
from tests.support.ceremonies import Rebuild
from tests.support.custodian import new_roster
from tests.support.keys.epochs import committee, epochs
from tests.support.logs import continuations as test_refused_logs
from tests.support.logs.continuations import continue_real_log, last, show_false_log
from tests.support.logs.documents import Cluster, cluster
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.changes import ask
from tests.support.scenes.promises import open_committee
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import continue_log, enter_offers, next_roster, serving, vouch

__all__ = ["cluster", "committee"]
pytestmark = pytest.mark.slow


def read_only(c):
    """Each custodian reads and cosigns, but gets no cosignature of another."""
    for name in c.ids:
        assert not vouch(c, [name])


def revoke(c):
    now, body = int(c.clock()), Cluster.body_revoking("b" * 64)
    change = Bulletin(c.cluster, "revocations", 2, now, now + 86400, body, cluster_id=c.roster.cluster_id)
    c.ledger.enter(content := sign_bulletin(change, [c.operator.identity]))
    return content


def is_in_force(c, content):
    read_only(c)
    digest = name_of(content).digest
    return ask(c, changes=[digest]).confirmation(digest, restricts=True).outcome is Outcome.IN_FORCE


def keeping_after_loss(c, content):
    continue_log(c, last(c.ledger), [index for index, each in c.ledger.contents.items() if each != content])
    assert not vouch(c)
    assert serving(c) == set(c.ids)
    return {name for name, node in c.nodes.items() if node.bulletins.known(REVOCATIONS).upcoming}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["late roster", "renewed keys"])
def test_a_new_custodian_keeps_what_was_reported_as_in_force(committee, monkeypatch, how):
    monkeypatch.setattr(Requests, "approved", lambda *_: True)
    c = committee
    next_roster(c, add=("jp-1", "JP"), entered=how != "late roster")
    content = revoke(c)
    if how == "late roster":
        c.ledger.enter(c.roster_envelope)
    reported = is_in_force(c, content)
    if how == "renewed keys":
        renew_unseen(c, "jp-1")
    assert keeping_after_loss(c, content) >= set(c.ids) - (set() if reported else {"jp-1"})


def renew_unseen(c, name):
    card = prepared(c, name).card
    c.close()
    enrol(c, card.custodian, NEXT)
    c.ledger.enter(c.roster_envelope)


def test_an_upgraded_custodian_keeps_it_after_two_continuations_and_new_keys(tmp_path, monkeypatch):
    monkeypatch.setattr(Requests, "approved", lambda *_: True)
    with open_committee(tmp_path, 3) as (c, _):
        next_roster(c, oldest_release=RELEASE)
        assert is_in_force(c, content := revoke(c))
        continue_log(c, last(c.ledger), c.ledger.contents)
        read_only(c)
        renew_unseen(c, "ch-1")
        assert keeping_after_loss(c, content) == set(c.ids)


def test_replaced_operators_cannot_forge_the_first_roster_with_its_keys(cluster, monkeypatch):
    c, before = cluster.committee, dict(cluster.committee.ledger.contents)
    false, old, first = cluster.change("revocations", cluster.body_revoking("b" * 64)), c.operator, c.roster
    c.close()
    c.operator = replace(old, identity=Identity.generate())
    new_roster(c)
    c.ledger.enter(replacing := sign_roster(c.roster, [old.identity, c.operator.identity]))
    for each in c.ids:
        (folder := c.directory(each) / "rosters").mkdir(exist_ok=True)
        (folder / f"{c.roster.version}.json").write_bytes(replacing)
        c.open(each, shown=False)
    assert not vouch(c)
    next_roster(c)
    next_roster(c, add=("jp-1", "JP"), entered=False)
    forged = replace(c.roster, version=first.version + 1, previous=first.digest, operators=first.operators)
    real = show_false_log(c, before, [sign_roster(forged, [old.identity]), false], "jp-1")
    assert c.nodes["jp-1"].changes.roster == forged
    assert not continue_real_log(c, real, monkeypatch, "jp-1").bulletins.known(REVOCATIONS).upcoming


def test_a_repair_retires_no_epoch_by_a_refused_log(committee, monkeypatch):
    monkeypatch.setattr(Requests, "approved", lambda *_: True)
    monkeypatch.setattr(test_refused_logs, "certificate_of", lambda *_: (b"", SimpleNamespace(digest="f" * 64)))
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    lists = test_refused_logs.false_lists(c, 9)
    c.close()
    shutil.rmtree(c.directory("ch-1"))
    next_roster(c, replace="ch-1")
    assert not vouch(c)
    continue_log(c, last(c.ledger), c.ledger.contents)
    false = c.ledger.fork(1 + len(before))
    for each in lists:
        false.enter(each)
    assert vouch(c, ["ch-1"], log=false)
    assert not vouch(c, ["is-1", "no-1"])
    for row in c.nodes["is-1"].keystore.select("SELECT digest, version, payload FROM rosters"):
        c.nodes["ch-1"].keystore.keep_roster(*row)
    monkeypatch.setattr(Approvals, "automatic", lambda *_: True)
    repair = Rebuild(c, "key-1", 1, "ch-1", kind=Kind.REPLACE)
    with suppress(UnavailableError):
        repair.restore()
    assert (1, "retired") not in epochs(c)
    continue_log(c, last(c.ledger), c.ledger.contents)
    assert not vouch(c)
    Rebuild(c, "key-1", 1, "ch-1", kind=Kind.REPLACE).restore()
    assert epochs(c) == [(1, "active")]
