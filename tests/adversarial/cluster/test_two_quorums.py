"""Answers of a present and of a stale quorum never add up to a state that the ledger has never had."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.inheritance import is_own
from keyquorum.data import storage_methods
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum.data.store import DataSet, Store, StoredDataSet
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum_core.changes.owners import CipherValue, DataSetValue
from keyquorum_core.changes.transfers import displaced, transferred
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.ceremonies import refused
from tests.support.data_sets import SECRET, sealing_key_of
from tests.support.logs.reads_in_a_fork import TwoQuorums
from tests.support.rights.sessions import pushes
from tests.support.rights.successors import local
from tests.support.rights.transfers import adds_grant
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.transitions import vouch

__all__ = ["local"]
pytestmark = pytest.mark.slow


def second_chain(scene, lost):
    """Bob has the name already. One custodian misses that he also inherits ``lost``."""
    order = scene.announce(lost, by_operators=True)
    quorums = TwoQuorums(scene)
    quorums.ends(order)
    quorums.is_stale = lambda topics, _: displaced(lost.identity.public.fingerprint) in topics
    return quorums


def test_a_push_ends_the_grants_of_a_chain_that_every_custodian_knows(local):
    grant = adds_grant(local, local.hospital, local.hospital)
    local.transfer()
    quorums = second_chain(local, replace(local.hospital, identity=Identity.generate()))
    new = local.sealed(local.heir, name="scans")
    refused(Reason.NO_QUORUM, asyncio.run, asyncio.run(DataSetChanges.of(quorums.session(local.heir, new))).name(new))
    vouch(local.committee, keys=["w1"])
    local.passes(0)
    assert local.uses(grant, local.recoverable) is Reason.REVOKED


def test_no_epoch_is_released_that_an_earlier_chain_allows(local, monkeypatch):
    lost = replace(local.hospital, identity=Identity.generate())
    scope = {"owner": "hospital", "key_id": "key-1", "name": "app"}
    limit = CipherValue(identity=lost.identity.public, oldest=2, **scope)
    enter(local.committee, owners_change(local.committee, lost.identity, limit))
    local.transfer()
    session = second_chain(local, lost).session(local.heir, local.header)
    state = SimpleNamespace(epochs=[SimpleNamespace(epoch=1, kept=True, release_at=0)])
    monkeypatch.setattr(SecretEpochs, "state", AsyncMock(return_value=state))
    assert asyncio.run(SecretEpochs(session, SimpleNamespace(**scope), local.bob.identity.public).release()) == ()


def test_a_hidden_chain_gives_no_name_back(local):
    adds_grant(local, local.hospital, local.hospital)
    pushes(local, again := local.admit("hospital"), "scans")
    local.transfer(again)
    session = second_chain(local, local.hospital).session(local.heir, local.recoverable)
    refused(Reason.NO_QUORUM, asyncio.run, Store(session).meant("scans"))


def test_a_hidden_push_before_the_transfer_gives_no_name_back(local):
    adds_grant(local, local.hospital, local.hospital)
    again = local.admit("hospital")
    order = local.announce(heir=again, by_operators=True)
    quorums = TwoQuorums(local)
    value = DataSetValue(owner="hospital", identity=again.identity.public, name="scans", digest="1" * 64)
    quorums.decides(owners_change(local.committee, again.identity, value))
    quorums.ends(order)
    store = Store(quorums.session(again, local.recoverable))
    refused(Reason.DIGEST, asyncio.run, store.meant("scans"))
    quorums.is_stale = lambda topics, _: value.topic in topics
    refused(Reason.NO_QUORUM, asyncio.run, store.meant("scans"))


def test_an_heir_that_has_lost_the_name_does_not_count(local):
    local.transfer(heir=(former := local.admit("carol")))
    lost = replace(local.hospital, identity=Identity.generate())
    orders = local.announce(lost, by_operators=True), local.announce(former, name="carol")
    quorums = TwoQuorums(local)
    quorums.ends(*orders)
    session = quorums.session(local.heir, local.header)
    assert not asyncio.run(is_own(session, former.identity.public))
    quorums.is_stale = lambda topics, _: transferred("hospital") in topics
    assert not asyncio.run(is_own(session, former.identity.public))


def test_a_rewrap_by_name_refuses_another_key(local, monkeypatch):
    """The store and the rewrap are stand-ins. Bob stands for a former member."""
    own, real = local.hospital.identity, local.sealed(name="new")
    false = make_header(real.description, SECRET, sealing_key_of(local.committee, "key-2"), local.bob.identity)
    quorums = TwoQuorums(local)
    value = DataSetValue(owner="hospital", identity=own.public, name="new", digest=real.digest, key_id=real.key_id)
    quorums.decides(owners_change(local.committee, own, value))
    facts = DataSet("new", false.digest, false.key_id, false.epoch, 0, "", "", (), (), complete=True, created_at=0)
    monkeypatch.setattr(Store, "get", AsyncMock(return_value=StoredDataSet(false, facts)))
    monkeypatch.setattr(Store, "announce", AsyncMock())
    monkeypatch.setattr(storage_methods, "start_of_body", AsyncMock(return_value=b""))
    monkeypatch.setattr(storage_methods, "rewrap_header", rewrap := AsyncMock())
    methods = storage_methods.StorageMethods(quorums.session(local.hospital, false))
    refused(Reason.UNKNOWN_KEY, asyncio.run, methods.data_rewrap("new"))
    quorums.is_stale = lambda _, contents: contents
    with suppress(KeyquorumError):
        asyncio.run(methods.data_rewrap("new"))
    rewrap.assert_not_called()
