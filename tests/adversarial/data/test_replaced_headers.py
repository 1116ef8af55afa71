"""Headers and names of stored data sets, after members and owners have left."""

from dataclasses import replace

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.sealing import describe
from keyquorum.data.store import Store
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.keys.earlier_quorums import bobs_profile, member, push, with_bob
from tests.support.rights.services import owners
from tests.support.rights.stored_data import announce

__all__ = ["owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_heir", [False, True])
async def test_after_a_transfer_a_member_replaces_a_header_only_as_the_heir(owners, tmp_path, monkeypatch, is_heir):
    heir = owners.new("alice")
    signer = (heir if is_heir else owners.new("carl")).identity
    async with connect(owners.scene) as alice:
        await push(owners.scene, alice, tmp_path)
        await alice.team_add("carl", until="1d", identity=signer.public.fingerprint)
        about = read_sealed(tmp_path / "d.kqs").description
        header = make_header(about, bytes(32), await alice.key_export("key-1"), signer)
        await owners.transfer(owners.alice, heir)
        call = announce(alice, header)
        await (call if is_heir else fails(Reason.DELEGATION, call))


async def test_an_owner_pushes_and_rewraps_a_former_members_file(scene, tmp_path):
    async with connect(scene) as alice, bobs_profile(scene, 'acts_for = "alice"\n') as bob:
        await member(scene, alice, bob, removed=False)
        (tmp_path / "p").write_text("x")
        await bob.encrypt("key-1", tmp_path / "p", tmp_path / "d.kqs", name="d", classification="personal")
        await alice.team_remove("bob")
        await Store(alice._session).announce(read_sealed(tmp_path / "d.kqs"))
        await alice.data_push(tmp_path / "d.kqs")
        await alice.key_rotate("key-1")
        assert (await alice.data_rewrap("d")).epoch == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("digest_is_a_name", [False, True])
async def test_a_data_set_gets_its_free_name_back(owners, tmp_path, digest_is_a_name):
    old = owners.new("alice")
    async with connect(owners.scene) as alice:
        to = await alice.key_export("key-1")
        about = replace(describe(to, old, "d", "personal", ""), body_size=1000)
        header = make_header(about, bytes(32), to, old.identity)
        await announce(alice, header)
        if digest_is_a_name:
            await announce(alice, make_header(replace(about, name=header.digest), bytes(32), to, old.identity))
        await push(owners.scene, alice, tmp_path)
        await fails(Reason.EXISTS, announce(alice, header))
        await alice.data_remove("d")
        await announce(alice, header)
        await fails(Reason.UNKNOWN_OWNER, alice.data_set("d"))
