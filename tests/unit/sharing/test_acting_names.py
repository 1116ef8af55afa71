"""A name to act for comes from the caller, so it is checked before anything is looked up under it."""

import asyncio
from unittest.mock import create_autospec

import pytest

from keyquorum_coordinator.api.acting import Acting
from keyquorum_coordinator.sharing.delegates import DelegateAccess
from keyquorum_coordinator.sharing.transfers import NameHolders
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.workloads import WORKLOAD
from keyquorum_runtime.rpc.guard import AuthenticatedPeer

BAD = "lab/../alice"


@pytest.mark.parametrize(
    ("role", "caller", "name"),
    [(WORKLOAD, "ci", BAD), (WORKLOAD, "ci", ""), ("owner", "bob", BAD), ("owner", BAD, "")],
    ids=["a workload", "a workload that names no team", "an owner", "an owner's own name"],
)
async def test_a_bad_name_is_refused_before_it_is_looked_up(role, caller, name):
    name_holders, delegates = (
        create_autospec(NameHolders, instance=True),
        create_autospec(DelegateAccess, instance=True),
    )
    with pytest.raises(MalformedError) as caught:
        await Acting(name_holders, delegates, lambda method: asyncio.sleep(0))(
            AuthenticatedPeer("demo", role, caller), name, "/keyquorum.v1.Jobs/List"
        )
    assert (caught.value.reason, caught.value.message) == (Reason.MALFORMED, "bad name to act for")
    assert name_holders.mock_calls == delegates.mock_calls == []
