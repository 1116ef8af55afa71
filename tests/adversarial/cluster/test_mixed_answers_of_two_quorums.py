"""What both a present and a stale quorum refuse is also refused if the coordinator mixes their answers."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from keyquorum.cluster.inheritance import steps_of
from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.sharing.grants.named_data import find_data
from keyquorum_core.changes.delegations import Delegation, Delegations
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.changes.transfers import transferred
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import KeyquorumError, UnavailableError
from tests.support.bed.clock import START
from tests.support.bed.cluster import running_cluster, scene
from tests.support.data_sets import SECRET
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.logs.reads_in_a_fork import TwoQuorums
from tests.support.rights.services import owners
from tests.support.rights.successors import dora, heir, local
from tests.support.rights.transfers import adds_grant
from tests.support.scenes.changes import owners_change

__all__ = ["dora", "heir", "local", "owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


def accepting_routes(quorums, keys, header):
    """The runs of questions to the stale quorum for which the header passes as hospital/scans."""

    def accepts(first, end):
        asked = []
        quorums.is_stale = lambda *_: asked.append(1) or first < len(asked) <= end
        quorums.liar.names = quorums.committee.ids[1:]
        session = quorums.session(keys, header)
        try:
            asyncio.run(find_data(session, "hospital/scans"))
        except KeyquorumError:
            return False
        return True

    assert not accepts(0, 0)
    assert not accepts(0, 99)
    return [(first, first + n) for first in range(2, 9) for n in (3, 99) if accepts(first, first + n)]


def reader(local, who):
    return local.heir if who == "heir" else local.committee.owner


@pytest.mark.sampled(1)
@pytest.mark.parametrize("who", ["heir", "grantee"])
def test_a_retired_key_does_not_take_a_listed_name(local, who):
    adds_grant(local, local.hospital, local.hospital)
    carol = local.admit("carol")
    orders = local.announce(heir=carol), local.announce(carol, name="carol")
    quorums = TwoQuorums(local)
    quorums.ends(*orders)
    false = local.sealed(replace(carol, name="hospital"), name="scans")
    assert not accepting_routes(quorums, reader(local, who), false)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("who", ["heir", "grantee"])
def test_a_former_member_does_not_take_a_listed_name(local, who):
    adds_grant(local, local.hospital, local.hospital)
    order, bob, member = local.announce(), local.bob.identity, Identity.generate()
    quorums = TwoQuorums(local)
    quorums.ends(order)
    terms = {"actions": ("store",), "not_after": START + 9999, "nonce": "0" * 32}
    listed = Delegation(name="erin", fingerprint=member.public.fingerprint, **terms)
    team = Delegations(owner="hospital", identity=bob.public, delegations=(listed,))
    quorums.decides(owners_change(local.committee, bob, team))
    before = local.committee.nodes[local.committee.ids[1]].changes.newest(team.topic).digest
    quorums.decides(owners_change(local.committee, bob, replace(team, delegations=()), replaces=before))
    false = make_header(local.sealed(local.heir, name="scans").description, SECRET, local.to, member)
    assert not accepting_routes(quorums, reader(local, who), false)


def test_an_heir_gets_no_data_set_that_was_replaced_before_the_transfer(local):
    adds_grant(local, local.hospital, local.hospital)
    order, own = local.announce(), local.hospital.identity
    quorums = TwoQuorums(local)
    value = DataSetValue(owner="hospital", identity=own.public, name="scans", digest="1" * 64)
    quorums.decides(owners_change(local.committee, own, value))
    quorums.ends(order)
    assert not accepting_routes(quorums, local.heir, local.recoverable)


def test_decided_transfers_are_those_of_one_quorum(local):
    """Dave inherits from carol after she has lost the name. One honest custodian has read that, but as undecided."""
    local.transfer(heir=(carol := local.admit("carol")))
    lost = replace(local.hospital, identity=Identity.generate())
    orders = local.announce(lost, by_operators=True), local.announce(carol, local.admit("dave"), name="carol")
    quorums = TwoQuorums(local)
    quorums.ends(*orders)
    behind, honest, corrupt = local.committee.nodes.values()
    behind.witness.update(local.committee.ledger.update(behind.witness.size))

    def mixed(tags):
        return tuple((behind if x == transferred("hospital").tag else honest).changes.states_of([x])[0] for x in tags)

    quorums.liar.names = local.committee.ids
    assert asyncio.run(steps_of(quorums.liar.changes(), "hospital", decided=True))[-1][1].heir == "bob"
    with patch.object(corrupt.changes, "states_of", mixed):
        try:
            steps = asyncio.run(steps_of(quorums.liar.changes(), "hospital", decided=True))
        except UnavailableError:
            return
    assert steps[-1][1].heir != "dave"


async def test_members_and_grantees_find_inherited_data(owners, dora, heir, monkeypatch, tmp_path):
    (plain := tmp_path / "plain").write_text("real")
    to = await heir.key_export("key-1")
    real = Sealer(describe(to, dora, "d", "personal"), to, dora.identity, silent).seal(plain, tmp_path / "d.kqs")
    await heir.data_push(tmp_path / "d.kqs")
    await heir.grant_create("d", to="bob", until="1d", decrypt=True)
    async with bobs_profile(owners.scene) as bob:
        assert (await find_data(bob._session, "dora/d")).digest == real.digest
    await heir.team_add("bob", until="1d", actions=["store", "decrypt", "submit", "use-data"])
    assert (await heir.data_rewrap("d")).digest == real.digest
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with bobs_profile(owners.scene) as bob:
        assert (await find_data(bob._session, "d")).digest == real.digest
        assert (await bob.data_set("d")).digest == real.digest
