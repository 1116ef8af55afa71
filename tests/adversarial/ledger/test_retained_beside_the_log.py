"""A change that is kept from a lost log restricts beside the log's own, and lets a key return to service."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.secrets.epochs import SecretEpochs
from keyquorum_core.changes.cancellations import CANCELLED, COMPLETED, ceremony_topic
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason, StateError
from tests.support.bed.direct_client import DirectSession
from tests.support.ceremonies import Make, refused
from tests.support.keys import epochs as test_epochs_in_the_ledger
from tests.support.keys.epochs import five
from tests.support.logs.continuations import continue_with
from tests.support.logs.forks import CUT_OFF, HONEST, c, lose
from tests.support.logs.kept_transfers import limit
from tests.support.rights import teams as test_delegates
from tests.support.rights.teams import own
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import enter_offers, vouch, withhold_decisions

__all__ = ["c", "five", "own", "scene", "template"]
pytestmark = pytest.mark.slow


def test_a_kept_certificate_hides_no_cancellation(five):
    make = Make.rotate(five, "key-1", present=five.ids[1:]).confirm()
    fork = five.ledger.fork(five.ledger.size)
    fork.enter(make.certificate)
    vouch(five, [CUT_OFF], log=fork)
    five.ledger.enter(test_epochs_in_the_ledger.cancellation(five, make.id))
    continue_with(five, five.ledger.contents)
    outcomes = five.nodes[CUT_OFF].changes.restricting(ceremony_topic(make.id))
    assert [each.value for each in outcomes] == [CANCELLED, COMPLETED]
    with pytest.raises(StateError, match="cancelled first"):
        Make(five, replace(five.plan("key-2"), ceremony_id=make.id)).propose_one(CUT_OFF)


@pytest.mark.quick
def test_a_kept_withdrawal_ends_a_delegation_that_the_log_lists(own):
    own.delegate(own.person())
    own.serves(own.asks(own.alice))
    withhold_decisions(own.committee)
    before = dict(own.committee.ledger.contents)
    enter(own.committee, test_delegates.ends_alice(own, "withdrawn"))
    continue_with(own.committee, before)
    own.node = own.committee.nodes["ch-1"]
    own.refuses(own.asks(own.alice), "DELEGATION", "delegate")


def test_the_client_ends_a_kept_limit_only_with_a_decided_one(c):
    lose(c, limit(c, c.owner, 2))
    c.clock.now += 60
    c.ledger.enter(limit(c, c.owner, 1))
    for name in c.ids:
        vouch(c, [name])
    scope = SimpleNamespace(owner="alice", key_id="key-1", name="notes")
    epochs = SecretEpochs(DirectSession(c), scope, c.owner.identity.public)
    with pytest.raises(StateError, match="may no longer decrypt"):
        asyncio.run(epochs.require_permitted(1))
    vouch(c)
    asyncio.run(epochs.require_permitted(1))


def test_a_change_still_restricts_and_warns_after_a_second_continuation(c):
    change = limit(c, c.owner, 2)
    lose(c, change)
    continue_with(c, c.ledger.contents)
    enter_offers(c, *c.ids)
    vouch(c)
    node = c.nodes[HONEST]
    assert [each.value for each in node.changes.restricting(name_of(change).topic)] == ["2"]
    assert any("new ledger lacks" in each for each in node.ledger_warnings())


@pytest.mark.quick
def test_a_kept_transfer_passes_on_no_data_and_no_keys(scene):
    before, giver = list(scene.committee.ledger.contents), scene.hospital.identity.public
    scene.miss_decisions()
    scene.transfer()
    scene.continues(*before)
    control, heir = scene.node.control, scene.bob.identity.public
    refused(
        Reason.LEDGER_UNWITNESSED,
        control.require,
        lambda names: names.steps_between(giver.fingerprint, heir.fingerprint),
    )
    refused(
        Reason.LEDGER_UNWITNESSED,
        control.require,
        lambda names: names.require_owner("hospital", giver, scene.node.revocations.current()),
    )
    assert scene.asks(scene.heir, scene.header) is Reason.LEDGER_UNWITNESSED


def test_a_removed_heir_has_left_although_a_kept_transfer_names_a_further_one(scene):
    dora = scene.member("aa")
    scene.transfer(heir=dora)
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    scene.transfer(dora, name="dora")
    scene.continues(*before)
    scene.lists()
    assert "bob" in scene.node.control.acting_for("hospital")
    leaf = scene.committee.ledger.size
    assert scene.node.data_notices._members.had_left("hospital", dora.identity.public, leaf, is_confirmed=False)
