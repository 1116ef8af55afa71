"""Tests the advice of a coordinator that cannot follow its ledger in time."""

import asyncio
from types import SimpleNamespace
from unittest.mock import create_autospec

import pytest

from keyquorum_coordinator.ledger.authority import Authority
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.errors import UnavailableError

pytestmark = pytest.mark.slow


async def test_a_database_that_hangs_is_not_blamed_on_the_custodians():
    async def hang(work):
        await asyncio.Event().wait()

    database = create_autospec(Database, instance=True, server="")
    database.read.side_effect = hang
    sequencer = SimpleNamespace(keys=None, problem=None, latest=SimpleNamespace(checkpoint=SimpleNamespace(size=1)))
    authority = Authority(database, sequencer, None, "", lambda *_: None)
    with pytest.raises(UnavailableError) as caught:
        await authority.current()
    await authority.close()
    assert "database" in caught.value.next_step
    assert "custodians" not in caught.value.next_step
