"""A cluster in which two custodians lie about a sealing key."""

import pytest

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_custodian.keys import seeds
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.cluster import add_owners, copy_of, enter_roster
from tests.support.bed.committee import found_committee
from tests.support.data_sets import FIVE


async def _found_five(folder, *_):
    committee = found_committee(folder / "custodians", FIVE, {"at_least": 3})
    add_owners(committee, ["bob"])
    async with with_coordinator(committee, folder / "coordinator") as scene:
        await scene.generate()
    return committee


@pytest.fixture
async def scene(tmp_path, monkeypatch):
    async with copy_of(_found_five, tmp_path, monkeypatch) as scene:
        await enter_roster(scene)
        yield scene


def two_lie(scene, monkeypatch):
    """Two custodians endorse a random key for one seed. The coordinator is honest, and all five answer."""
    c, honest, false = scene.committee, seeds._sealing_keys, RecipientKey.generate()
    *liars, _ = c.quorum.holders(0)
    theirs = [c.nodes[name].epochs.active("key-1", 1) for name in liars]

    def keys(epoch, *more, **options):
        found = honest(epoch, *more, **options)
        return {**found, 0: false} if not options["keep"] and any(epoch is each for each in theirs) else found

    monkeypatch.setattr(seeds, "_sealing_keys", keys)
