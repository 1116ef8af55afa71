"""A former member signs a header with a false key, and the coordinator shows it as the stored one."""

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.opening import open_header
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.trust.data_notices import dependents
from tests.adversarial.promises.test_keys_as_stated import connect, older, scene
from tests.adversarial.reports.test_after_growth import on_wire
from tests.adversarial.reports.test_earlier_quorums import push
from tests.adversarial.reports.test_forged_by_earlier_quorums import bobs_profile, with_bob

__all__ = ["older", "scene", "with_bob"]


@pytest.mark.parametrize("epoch", [1, 2])
async def test_a_removed_member_spoils_no_rewrap_of_a_stored_data_set(scene, tmp_path, monkeypatch, epoch):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        keys = {1: await alice.key_export("key-1")}
        await alice.team_add("bob", until="1d", identity=scene.committee.folder / "bob.pub.json")
        await alice.team_remove("bob")
        await push(scene, alice, tmp_path)  # after the removal
        await alice.key_rotate("key-1")
        keys[2] = await alice.key_export("key-1")
        real, signer = read_sealed(tmp_path / "d.kqs"), (await bob._session.unlocked("owner")).identity
        true_key = await open_header(alice._session, real, silent)
        shown = [make_header(real.description, bytes(32), keys[epoch], signer)]

        def edit(_, answer):
            if type(answer).__name__ == "StoredDataSet" and shown:
                answer.header = shown.pop().encoded

        on_wire(monkeypatch, edit)
        with pytest.raises(KeyquorumError, match="not made with the key"):
            await alice.data_rewrap("d")
        assert all(dependents(each.keystore, "key-1", 1) for each in scene.committee.nodes.values())
        shown.append(make_header(real.description, true_key, keys[1], signer))
        assert (await alice.data_rewrap("d")).epoch == 2
