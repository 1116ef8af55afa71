"""A restored coordinator uses the headers of heirs and members, and lets no retired key destroy data."""

from types import SimpleNamespace

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import Store
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails, scene
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.held_requests import rotate
from tests.support.restores.data import (
    _destroy,
    backed_up,
    opened,
    pushed,
    restore,
    stored_epoch,
)
from tests.support.rights.services import owners
from tests.support.rights.stored_data import announce

__all__ = ["owners", "pushed", "scene", "with_bob"]
pytestmark = pytest.mark.slow

FOR_ALICE = 'acts_for = "alice"\n'


@pytest.fixture
def running_cluster(pushed):
    return pushed.scene


async def test_a_members_header_counts_although_the_backup_lacks_the_team(scene, pushed, tmp_path):
    async with connect(scene) as alice, bobs_profile(scene, FOR_ALICE) as bob:
        await alice.team_add("bob", until="1d", actions=["store", "decrypt", "encrypt"])
        await bob.data_rewrap("d")
        await alice.team_remove("bob")
    await _destroy(scene, 2)
    await restore(scene, pushed)
    assert await opened(connect(scene), tmp_path) == "x"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transfers", [1, 2])
async def test_an_heirs_header_counts_although_the_backup_lacks_the_transfer(
    scene, pushed, owners, tmp_path, transfers
):
    last = owners.alice
    if transfers == 2:
        await owners.transfer(owners.alice, last := owners.new("carl"))
    async with bobs_profile(scene) as bob:
        await owners.transfer(last, await bob._session.unlocked("owner"))
    async with bobs_profile(scene, FOR_ALICE) as bob:
        await bob.data_rewrap("d")
    await _destroy(scene, 2)
    await restore(scene, pushed)
    assert await opened(bobs_profile(scene, FOR_ALICE), tmp_path) == "x"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("harm", ["replace", "remove"])
async def test_a_key_that_was_retired_after_the_backup_destroys_nothing(scene, pushed, owners, tmp_path, harm):
    real = read_sealed(tmp_path / "d.kqs")
    async with connect(scene) as alice:
        false = make_header(real.description, bytes(32), await alice.key_export("key-1"), owners.alice.identity)
    await owners.transfer(owners.alice, owners.new("carl"))
    await restore(scene, pushed)
    async with connect(scene) as alice:
        call = announce(alice, false) if harm == "replace" else Store(alice._session).remove(real, 0)
        await fails(Reason.UNKNOWN_OWNER, call)
    assert await stored_epoch(scene, pushed) == 2


async def test_several_missed_erasures_are_learned(scene):
    await rotate(scene)
    backup = SimpleNamespace(restore=backed_up(scene))
    await rotate(scene)
    for epoch in (3, 4):  # a question needs their tags in another order than the list of keys has
        await _destroy(scene, epoch)
    await restore(scene, backup)
    assert {each.epoch for each in await scene.running.server.ceremonies.keys() if each.state == "destroyed"} == {3, 4}
