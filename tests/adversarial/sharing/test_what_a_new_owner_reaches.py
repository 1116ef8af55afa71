"""An heir's commands reach all that it has inherited under one name, and nothing under its other names."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.data.storage_methods import StorageMethods
from keyquorum.data.store import Store
from keyquorum_core.changes.owners import DataSetValue, ListedGrant
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from tests.support.bed.clock import START
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.keys.earlier_quorums import bobs_profile, push, with_bob
from tests.support.logs.reads_in_a_fork import TwoQuorums
from tests.support.rights.services import owners
from tests.support.rights.sessions import session_of
from tests.support.rights.successors import dora, heir, local
from tests.support.rights.transfers import adds_grant
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.transitions import vouch

__all__ = ["dora", "heir", "local", "owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


def hidden_transfer(local):
    grant = adds_grant(local, local.hospital, local.hospital)
    order, quorums = local.announce(), TwoQuorums(local)
    quorums.ends(order)
    return grant, quorums


def use_after_catching_up(local, grant):
    vouch(local.committee, keys=["w1"])
    local.passes(0)
    return local.uses(grant, local.recoverable)


def test_a_removal_by_digest_covers_the_transfer(local):
    """Only the questions that need a decided change reach the present quorum. The store deletes nothing."""
    grant, quorums = hidden_transfer(local)
    session = quorums.session(local.heir, local.recoverable)
    quorums.is_stale = lambda topics, _: all(each.kind != "data-set" for each in topics)
    changes = session.changes("owner")
    honest = changes.after

    def after(digest):
        quorums.liar.names = list(local.committee.ids[1:])
        return honest(digest)

    changes.after, session.changes = after, lambda _: changes
    asyncio.run(StorageMethods(session).data_remove(local.recoverable.digest, force=True))
    assert use_after_catching_up(local, grant) is Reason.REVOKED


@pytest.mark.parametrize(("owner", "name"), [("ward", "scans"), ("hospital", "decoy")])
def test_a_givers_decoy_hides_no_grant_from_a_refusal(local, owner, name):
    giver, header = local.hospital.identity, local.recoverable
    late = ListedGrant("0" * 32, "alice", START + 10**6, START, "", ())
    decoy = DataSetValue(owner=owner, identity=giver.public, name=name, digest=header.digest, grants=(late,))
    enter(local.committee, owners_change(local.committee, giver, decoy))
    local.transfer()
    grant = adds_grant(local, local.heir, local.heir)
    assert local.uses(grant, header) == "ok"
    listing = asyncio.run(DataSetChanges.of(session_of(local, local.heir, header)))
    assert Grant.peek(grant).id in [each.id for each in asyncio.run(listing.grants_to(header.digest, "alice"))]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_inherited", [False, True])
async def test_an_heir_uses_one_name_for_two_owners(owners, dora, heir, tmp_path, is_inherited):
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        await push(owners.scene, alice, tmp_path)
        to, keys = await alice.key_export("key-1"), dora if is_inherited else replace(owners.alice, name="dora")
        (plain := tmp_path / "other").write_text("other")
        Sealer(describe(to, keys, "d", "personal"), to, keys.identity, silent).seal(plain, tmp_path / "dora.kqs")
        await heir.data_push(tmp_path / "dora.kqs")
        for each in (alice, heir):
            await each.grant_create("d", to="bob", until="1d", decrypt=True)
        own = (await alice.data_set("d")).digest
        assert (await Store(bob._session).meant("dora/d")).facts.digest == (await heir.data_set("d")).digest != own
        await heir.data_remove("d")
        assert (await Store(bob._session).meant("alice/d")).facts.digest == own
        assert [each.owner for each in await bob.grants() if each.state == "active"] == ["alice"]
