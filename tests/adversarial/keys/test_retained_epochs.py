"""A fork's certificate or transfer gives no right, and hides nothing of the log."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.secrets.epochs import SecretEpochs
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.decide.ceremonies.making import check_making
from keyquorum_custodian.offload import at_once
from tests.support import ceremonies
from tests.support.bed.direct_client import DirectSession
from tests.support.ceremonies import Make, refused
from tests.support.keys.epochs import committee
from tests.support.logs.continuations import continue_with
from tests.support.logs.forks import CUT_OFF, HONEST, LIAR, c
from tests.support.logs.kept_transfers import earlier, limit, recover, rejoin
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import vouch, withhold_decisions

__all__ = ["c", "committee", "earlier", "scene", "template"]
pytestmark = pytest.mark.slow


def test_a_plan_cannot_follow_the_older_of_two_kept_certificates(committee):
    def fresh(epoch, before, **policy):
        return committee.plan(
            "key-2", epoch, kind=CeremonyKind.GENERATE, certificate=before, policy=KeyPolicy(**policy)
        )

    def lose(plan):
        make, changes = Make(committee, plan), dict(committee.ledger.contents)
        for name in () if plan.is_first else committee.ids:
            ceremonies.approve(committee, name, make.envelope)
        withhold_decisions(committee)
        enter(committee, make.confirm().certificate)
        continue_with(committee, changes)
        return peek_certificate(make.certificate).digest

    weak = lose(committee.plan("key-2", policy=KeyPolicy(recoverable=True)))
    strict, context = lose(fresh(2, weak)), committee.nodes["ch-1"].ceremonies._context
    refused(Reason.KEY_STATE, at_once, check_making(context, fresh(3, weak, recoverable=True), ["olga"]))
    at_once(check_making(context, fresh(3, strict), ["olga"]))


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
    epochs = SecretEpochs(DirectSession(c), scope, c.owner.identity.public)
    with pytest.raises(StateError, match="may no longer decrypt"):
        asyncio.run(epochs.require_permitted(1))
    vouch(c)
    asyncio.run(epochs.require_permitted(1))
