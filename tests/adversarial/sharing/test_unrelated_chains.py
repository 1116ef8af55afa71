"""Transfers that do not lead to a name's controller have no say about it."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.inheritance import require_owners_header
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum_core.changes.owners import CipherValue
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.ceremonies import refused
from tests.support.data_sets import make_header
from tests.support.rights.sessions import client, session_of
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.slots import logged, slot_request
from tests.support.scenes.transfers import PERIOD

__all__ = ["scene", "template"]
pytestmark = pytest.mark.slow


def doras(scene, count):
    return [replace(scene.hospital, name="dora", identity=Identity.generate()) for _ in range(count)]


def limit(scene, keys, epoch):
    value = CipherValue(owner="dora", identity=keys.identity.public, key_id="key-3", name="secrets", oldest=epoch)
    enter(scene.committee, owners_change(scene.committee, keys.identity, value))


def slots(scene, keys, new_data=False):
    signed = slot_request(scene.committee, owner=keys, new_data=new_data, key_id="key-3")
    return scene.outcome(logged(scene.committee, signed, keys.identity))


def oldest(scene, keys):
    scope = SimpleNamespace(owner="dora", key_id="key-3", name="secrets")
    epochs = SecretEpochs(session_of(scene, keys, scene.header), scope, keys.identity.public)
    limits = asyncio.run(epochs._oldest(asyncio.run(epochs._holders())))
    return [min(limits), max(limits)]


def kept_back(scene, giver, heir, **more):
    before = len(scene.offers())
    scene.announce(giver, heir, name="dora", **more)
    scene.passes(PERIOD)
    words = scene.offers()
    assert len(words) == before + 3
    return words


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["kept back", "never ends", "revoked", "own limit"])
def test_a_former_heir_sets_no_limit_for_the_next_owner(scene, how):
    first, former, spare, victim = doras(scene, 4)
    scene.joins(first)
    scene.transfer(first, former, name="dora")
    scene.joins(former)
    words = kept_back(scene, former, spare)
    scene.joins(victim)
    scene.generate("key-3")
    assert (slots(scene, victim), slots(scene, victim, True)) == ("ok", "ok")
    assert slots(scene, former) != "ok"
    limit(scene, former, 1000)
    if "revoked" in how:
        enter(scene.committee, scene.revocation(former))
    if "never" not in how:
        enter(scene.committee, *words)
    if "own" in how:
        limit(scene, victim, 1)
    assert (slots(scene, victim), slots(scene, victim, True), oldest(scene, victim)) == ("ok", "ok", [1, 1])


def test_a_new_owner_gets_no_limit_of_a_chain_that_it_has_not_inherited(scene):
    first, heir, victim = doras(scene, 3)
    scene.joins(first)
    limit(scene, first, 1000)
    scene.transfer(first, heir, name="dora")
    scene.joins(victim)
    scene.generate("key-3")
    assert slots(scene, victim) == "ok"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("other_began", ["later", "earlier"])
def test_another_identitys_transfer_lifts_no_limit(scene, other_began):
    first, heir, other, spare = doras(scene, 4)
    if other_began != "later":
        scene.joins(other)
        words = kept_back(scene, other, spare)
    scene.joins(first)
    scene.generate("key-3")
    limit(scene, first, 2)
    scene.transfer(first, heir, name="dora")
    scene.joins(heir)
    if other_began == "later":
        scene.joins(other)
        words = kept_back(scene, other, spare)
        scene.joins(heir)
    assert (slots(scene, heir), oldest(scene, heir)) == (Reason.EPOCH, [2, 2])
    enter(scene.committee, *words)
    assert (slots(scene, heir), oldest(scene, heir)) == (Reason.EPOCH, [2, 2]), "lifted"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("disturbs", [True, False])
def test_a_former_heir_cancels_no_later_recovery(scene, disturbs):
    carol, second = scene.admit("carol"), replace(scene.hospital, identity=Identity.generate())
    scene.transfer()
    scene.remove("bob")
    scene.transfer(replace(scene.hospital, identity=Identity.generate()), second, by_operators=True)
    scene.admit("bob", identity=scene.bob.identity)
    scene.admit("hospital", identity=second.identity)
    lost = replace(scene.hospital, identity=Identity.generate())
    scene.announce(lost, second, by_operators=True)
    scene.passes(PERIOD)
    words = scene.offers()
    assert len(words) == 3
    if disturbs:
        content = scene.announce(scene.bob, carol, name="bob")
        scene.passes(PERIOD)
        assert len(scene.offers()) == 6
        enter(scene.committee, *scene.words_for(content))
        assert scene.node.control.is_retired(scene.bob.identity.public)
    enter(scene.committee, *words)
    assert scene.node.control.is_retired(lost.identity.public)


def test_a_grantee_takes_no_header_from_a_chain_that_has_lost_the_name(scene):
    def check():
        session = client(scene.committee, list(scene.committee.ids))._session
        asyncio.run(require_owners_header(session, scene.sealed(first)))

    first, heir, later = doras(scene, 3)
    scene.joins(first)
    scene.transfer(first, heir, name="dora")
    scene.joins(heir)
    check()
    scene.joins(later)
    refused(Reason.UNKNOWN_OWNER, check)


def test_a_client_whose_owner_is_retired_reads_no_lower_limit(scene):
    first, heir, last = doras(scene, 3)
    scene.joins(first)
    limit(scene, first, 2)
    scene.transfer(first, heir, name="dora")
    scene.joins(heir)
    assert oldest(scene, heir) == [2, 2]
    scene.transfer(heir, last, name="dora")
    refused(Reason.UNKNOWN_OWNER, oldest, scene, heir)


def test_a_grantee_refuses_the_giver_as_signer_of_the_heirs_data(scene):
    scene.transfer()
    real = scene.sealed(scene.heir, name="new")
    false = make_header(real.description, b"x" * 32, scene.to, scene.hospital.identity)
    session = client(scene.committee, list(scene.committee.ids))._session
    asyncio.run(require_owners_header(session, real))
    refused(Reason.UNKNOWN_OWNER, asyncio.run, require_owners_header(session, false))


def epochs_of(scene, keys, monkeypatch):
    records = [
        SimpleNamespace(epoch=2, created_at=0, state="active"),
        SimpleNamespace(epoch=1, created_at=0, state="retired"),
    ]
    monkeypatch.setattr("keyquorum.secrets.epochs.all_epochs", AsyncMock(return_value=records))
    session = session_of(scene, keys, scene.header)
    session.certified = AsyncMock()
    return SecretEpochs(session, SimpleNamespace(owner="dora", key_id="key-3", name="secrets"), keys.identity.public)


def held(scene):
    return [bool(dependents(n.keystore, "key-3", 1)) for n in scene.committee.nodes.values()]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("delayed", [False, True])
def test_an_allowed_epoch_is_kept_whenever_the_transfer_ends(scene, monkeypatch, delayed):
    first, heir = doras(scene, 2)
    scene.joins(first)
    scene.generate("key-3")
    old = epochs_of(scene, first, monkeypatch)
    asyncio.run(old.keep(1))
    assert all(held(scene))
    scene.passes(5)
    asyncio.run(old.set_oldest(2))
    scene.passes(5)
    assert asyncio.run(old.release()) == (1,)
    scene.passes(PERIOD)
    enter(scene.committee, *scene.offers())
    assert not any(held(scene))
    words = kept_back(scene, first, heir)
    if not delayed:
        enter(scene.committee, *words)
    scene.joins(heir)
    new = epochs_of(scene, heir, monkeypatch)
    asyncio.run(new.set_oldest(1))
    if delayed:
        enter(scene.committee, *words)
    assert scene.node.control.is_retired(first.identity.public)
    assert slots(scene, heir) == "ok"
    assert all(held(scene))
