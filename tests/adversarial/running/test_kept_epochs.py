"""A fork's certificate, import or transfer gives no right, and hides nothing of the log."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.data.small.epochs import Epochs
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.changes.epochs import Span
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.legacy.epoch_lists import HELD, old_epoch, old_key
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_custodian.decide.ceremonies.making import check_making
from keyquorum_custodian.offload import at_once
from tests.support import ceremonies
from tests.support.ceremonies import Make, certificate_of, refused
from tests.support.keys.epochs import committee, list_of, never_got
from tests.support.logs.continuations import continue_with, shown
from tests.support.logs.forks import CUT_OFF, HONEST, LIAR, c
from tests.support.logs.kept_transfers import earlier, limit, recover, rejoin, session_of
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter, let_ledger_decide
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import vouch, withhold_decisions

__all__ = ["c", "committee", "earlier", "scene", "template"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("certificate", ["unseen", "in a fork", "kept"])
def test_a_forks_certificate_keeps_no_epoch_out_of_the_import(tmp_path, certificate):
    """Only ch-1 admits to epoch 2. Two others have missed it, and two lie."""
    with open_committee(tmp_path, 5) as (five, _):
        first, others = certificate_of(five, "key-1", 1)[1], five.ids[1:]
        Make.rotate(five, "key-1").activate()
        never_got(SimpleNamespace(committee=five), "key-1", 2, others)
        for name in others:
            forget_ceremony(five.nodes[name].keystore)
        let_ledger_decide(five)
        rival = Make.rotate(five, "key-1", present=others, epoch=2, certificate=first.digest).confirm()
        if certificate != "unseen":
            fork = five.ledger.fork(five.ledger.size)
            fork.enter(rival.certificate)
            five.nodes.pop("ch-1").close()  # a restart, so that it signs its list again
            five.open("ch-1", shown=False)
            vouch(five, ["ch-1"], log=fork)
        if certificate == "kept":
            continue_with(five, five.ledger.contents)
        for name in five.ids:
            five.ledger.enter(list_of(five, name))
        vouch(five, others)
        five.nodes.pop("ch-1").close()
        assert shown(five, first) == "unconfirmed"


def forget_ceremony(keystore):
    with keystore.transaction():
        keystore.change("DELETE FROM ceremonies WHERE epoch = 2")
        keystore.change("DELETE FROM signed_epochs WHERE epoch = 2")


def test_a_kept_certificate_hides_no_first_epoch_of_the_log(committee):
    """A repair takes an earlier roster's certificate only for a number below that one."""
    in_log = Make.rotate(committee, "key-1").confirm()
    in_log.cancel()
    fork = committee.ledger.fork(committee.ledger.size)
    fork.enter(Make.rotate(committee, "key-1", epoch=3).confirm().certificate)
    vouch(committee, ["ch-1"], log=fork)
    committee.ledger.enter(in_log.certificate)
    continue_with(committee, committee.ledger.contents)
    assert committee.nodes["ch-1"].ceremonies._seat.span("key-1") == Span(2, 3)


def test_a_plan_cannot_follow_the_older_of_two_kept_certificates(committee):
    def fresh(epoch, before, **policy):
        return committee.plan("key-2", epoch, kind=Kind.GENERATE, certificate=before, policy=KeyPolicy(**policy))

    def lose(plan):
        make, changes = Make(committee, plan), dict(committee.ledger.contents)
        for name in () if plan.is_first else committee.ids:
            ceremonies.approve(committee, name, make.envelope)
        withhold_decisions(committee)
        enter(committee, make.confirm().certificate)
        continue_with(committee, changes)
        return peek_certificate(make.certificate).digest

    weak = lose(committee.plan("key-2", policy=KeyPolicy(recoverable=True)))
    strict, seat = lose(fresh(2, weak)), committee.nodes["ch-1"].ceremonies._seat
    refused(Reason.KEY_STATE, at_once, check_making(seat, fresh(3, weak, recoverable=True), ["olga"]))
    at_once(check_making(seat, fresh(3, strict), ["olga"]))


def test_a_kept_mark_names_no_giver_that_the_log_has_displaced(c, earlier):
    giver, heir = c.owner, replace(c.owner, identity=Identity.generate())
    words = recover(c, giver, earlier[0], c.ids)
    c.ledger.enter(words[LIAR])
    fork = c.ledger.fork(c.ledger.size)
    fork.enter(words[CUT_OFF])
    vouch(c, [CUT_OFF], log=fork)
    c.ledger.enter(words[HONEST])
    for word in recover(c, earlier[1], heir, [HONEST, LIAR]).values():
        c.ledger.enter(word)
    rejoin(c)
    for node in (c.nodes[HONEST], c.nodes[CUT_OFF]):
        assert giver.identity.public not in node.control.earlier("alice")


def import_beside_a_fork(committee, in_fork, in_log):
    """ch-1 keeps one import and reads another. Each is given as the entries in the lists of the other two."""
    own, fork = list_of(committee, "ch-1"), committee.ledger.fork(committee.ledger.size)
    for log, entries in ((fork, in_fork), (committee.ledger, in_log)):
        log.enter(own)
        for name, entry in zip((HONEST, LIAR), entries, strict=True):
            change = peek_bulletin(list_of(committee, name))
            change = replace(change, body={**change.body, "epochs": [entry]})
            log.enter(sign_bulletin(change, [committee.nodes[name].identity]))
    vouch(committee, ["ch-1"], log=fork)
    continue_with(committee, committee.ledger.contents)
    return committee.nodes["ch-1"]


ENTRY = f"key-2/2/{'a' * 64}"


def test_a_kept_import_hides_no_newest_epoch(committee):
    node = import_beside_a_fork(committee, (ENTRY, f"key-2/9/{'b' * 64}"), (ENTRY, ENTRY))
    assert node.changes.restricting(old_key("key-2"))[-1].means == "9"
    assert node.ceremonies._seat.imported("key-2") == 2


def test_a_kept_import_confirms_no_epoch_that_the_log_has_a_later_one_of(committee):
    node = import_beside_a_fork(committee, (ENTRY, ENTRY), (ENTRY, f"key-2/9/{'b' * 64}"))
    assert node.changes.restricting(old_key("key-2"))[-1].means == f"2/{'a' * 64}"
    epoch = SimpleNamespace(key_id="key-2", epoch=2, certificate_digest="a" * 64)
    refused(Reason.NO_QUORUM, node.older_epochs.require_confirmed, epoch)


def test_a_kept_import_hides_no_seeds(committee):
    node = import_beside_a_fork(committee, (ENTRY, ENTRY), (ENTRY, ENTRY + HELD))
    assert node.changes.restricting(old_epoch("key-2/2"))[-1].means == ENTRY
    assert node.older_epochs.has_seeds("key-2/2")


def test_a_kept_transfer_leads_to_no_heir(scene):
    before, giver = list(scene.committee.ledger.contents), scene.hospital.identity.public
    both = giver.fingerprint, scene.bob.identity.public.fingerprint
    scene.miss_decisions()
    scene.transfer()
    assert all(scene.node.control._each(lambda names: names.leads_to(*both)))
    scene.continues(*before)
    assert scene.node.control.is_retired(giver)
    assert not all(scene.node.control._each(lambda names: names.leads_to(*both)))


def test_the_client_ends_the_givers_kept_limit_only_with_a_decided_one(c, earlier):
    words, fork = recover(c, earlier[0], c.owner, c.ids), c.ledger.fork(c.ledger.size)
    fork.enter(limit(c, earlier[0], 2))
    for name in c.ids:
        vouch(c, [name], log=fork)
    for word in words.values():
        c.ledger.enter(word)
    continue_with(c, c.ledger.contents)
    c.ledger.enter(limit(c, c.owner, 1))
    for name in c.ids:
        vouch(c, [name])
    scope = SimpleNamespace(owner="alice", key_id="key-1", name="notes")
    epochs = Epochs(session_of(c), scope, c.owner.identity.public)
    with pytest.raises(StateError, match="may no longer decrypt"):
        asyncio.run(epochs.require_permitted(1))
    vouch(c)
    asyncio.run(epochs.require_permitted(1))
