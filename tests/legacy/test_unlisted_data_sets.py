"""An upgraded cluster's ledger lacks the data sets of release 0.2. A false header does not pass as one of them."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data import name_resolution
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.data.store import Store
from keyquorum.sharing.grants.named_data import find_data
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails
from tests.support.ceremonies import refused
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.former_members import everywhere, forge
from tests.support.keys.held_requests import delay
from tests.support.legacy.older_cluster import running_cluster
from tests.support.legacy.upgraded_transfers import local
from tests.support.logs.reads_in_a_fork import witnessed
from tests.support.rights.services import owners
from tests.support.rights.sessions import session_of
from tests.support.rights.successors import dora, forged, heir
from tests.support.rights.transfers import adds_grant
from tests.support.scenes.changes import owners_change
from tests.support.scenes.transitions import vouch

__all__ = ["dora", "heir", "local", "owners", "running_cluster", "with_bob"]
pytestmark = pytest.mark.slow


def test_a_stale_quorum_does_not_hide_which_team_has_listed_a_data_set(local, monkeypatch, caplog):
    adds_grant(local, local.hospital, local.hospital)
    false, change = forged(local)
    committee, liar = witnessed(local)
    behind, honest, corrupt = committee.ids
    liar.names = [honest, corrupt]
    committee.ledger.enter(change)
    vouch(committee, liar.names, ["w1"])
    session = session_of(local, local.heir, false)
    session.changes = lambda _: liar.changes()
    refused(Reason.DIGEST, asyncio.run, Store(session).meant("scans"))

    async def change_sides():
        liar.names = [behind, corrupt]
        monkeypatch.setattr(committee.nodes[corrupt].changes, "states_of", committee.nodes[behind].changes.states_of)

    assert "warning" not in caplog.text
    delay(monkeypatch, name_resolution, "data_set_in", change_sides)
    refused(Reason.DIGEST, asyncio.run, Store(session).meant("scans"))


async def test_an_heir_takes_no_false_data_of_its_other_name(owners, heir, monkeypatch, tmp_path):
    """Bob has left the team dora, and is still in the team alice. Alice names dora/d in a job of her own name."""
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        signer, own = (await bob._session.unlocked("owner")).identity, owners.alice.identity
        for team in (alice, heir):
            await team.team_add("bob", until="1d", actions=["store"])
        await heir.team_remove("bob")
        false = await forge(heir, signer, tmp_path)
        everywhere(monkeypatch, false)
        member = Delegate("bob", signer.public)
        value = DataSetValue(owner="alice", identity=own.public, name="d", digest=false.digest, delegate=member)
        await owners.enter(owners_change(owners.committee, signer, value))
        await fails(Reason.DIGEST, find_data(alice._session, "dora/d"))
        await owners.enter(owners_change(owners.committee, own, replace(value, owner="dora", delegate=None)))
        assert (await find_data(alice._session, "dora/d")).digest == false.digest


async def test_a_member_of_another_team_does_not_replace_inherited_data(owners, dora, heir, monkeypatch, tmp_path):
    """Bob has left the team dora, and is still in the team alice."""
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        to, signer = await alice.key_export("key-1"), (await bob._session.unlocked("owner")).identity
        (plain := tmp_path / "plain").write_text("real")
        real = Sealer(describe(to, dora, "d", "personal"), to, dora.identity, silent).seal(plain, tmp_path / "d.kqs")
        value = DataSetValue(owner="dora", identity=dora.identity.public, name="d", digest=real.digest)
        own = owners.alice.identity
        await owners.enter(owners_change(owners.committee, own, replace(value, signer=own.public)))
        for team in (alice, heir):
            await team.team_add("bob", until="1d", actions=["store"])
        await heir.team_remove("bob")
        false = await forge(heir, signer, tmp_path)
        everywhere(monkeypatch, false)
        await fails(Reason.DIGEST, find_data(heir._session, "d"))
        member = Delegate("bob", signer.public)
        value = DataSetValue(owner="alice", identity=own.public, name="d", digest=false.digest, delegate=member)
        await owners.enter(owners_change(owners.committee, signer, value))
        await fails(Reason.DIGEST, find_data(heir._session, "d"))
