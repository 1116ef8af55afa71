"""The coordinator drops a holder's statement, so that no quorum lists an epoch."""

import pytest

from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.bed.lies import (
    rewrite_epoch_list,
    withhold_statements,
)

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


def list_only_first_epoch(listed):
    del listed.epochs[1:]


async def test_a_status_that_may_lack_keys_fails(scene):
    await scene.generate("key-2")
    await scene.generate("key-3")

    def hide_later_keys(status):
        for row in [row for row in status.epochs if row.key_id != "key-1"]:
            status.epochs.remove(row)

    rewrite_epoch_list(scene, "no-1", list_only_first_epoch)
    scene.wire.rewrite("Cluster/Status", hide_later_keys)
    withhold_statements(scene, "is-1")
    async with connect(scene) as c:
        status = await c.status()
    assert "key-3 epoch 1" in " ".join(each.text for each in status.findings if each.critical)


async def test_status_honest_outage_blames_nobody(scene, monkeypatch):
    monkeypatch.setattr("keyquorum.admin.status.keys._MAX_FETCHED", 1)
    await scene.generate("key-2")
    await scene.down("no-1")
    await scene.down("is-1")
    async with connect(scene) as c:
        status = await c.status()
    assert [each.about for each in status.findings if "was not fetched" in each.text] == ["key-2 epoch 1"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("state", ["retired", "destroyed"])
@pytest.mark.parametrize("suffix", ["", "x"])
async def test_a_false_row_does_not_stand_in_for_an_active_epoch(scene, state, suffix):
    """The custodians that answer know the epoch only from the ledger."""
    name = "k" * 64
    await scene.generate(name)

    def lack_epoch(listed):
        list_only_first_epoch(listed)
        listed.lacking.append(f"{name}/1")

    def falsify_row(status):
        (row,) = (each for each in status.epochs if each.key_id == name)
        row.key_id, row.state = name + suffix, state

    for custodian in scene.committee.ids:
        rewrite_epoch_list(scene, custodian, lack_epoch)
    scene.wire.rewrite("Cluster/Status", falsify_row)
    async with connect(scene) as c:
        assert any("may be incomplete" in each.text for each in (await c.status()).findings if each.critical)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("date", "silent"), [(0, "is-1"), (5, "")], ids=["active", "early"])
async def test_a_liar_does_not_change_a_retired_epoch(scene, date, silent):
    async with connect(scene) as c:
        made = await c.key_rotate("key-1")
        rewrite_epoch_list(scene, "no-1", lambda listed: setattr(listed.epochs[0], "retired_at", date))
        withhold_statements(scene, *silent.split())
        status = await c.status()
    assert status.healthy == (not silent)
    assert silent or status.keys[1].retired_at >= made.created_at
