"""Two true answers about a data set's name never add up to a meaning that it has never had."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from keyquorum.data import name_resolution, storage_methods
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum_core.errors import Reason
from keyquorum_protos.v1.data_store_pb2 import ListDataSetsResponse
from tests.support.ceremonies import refused
from tests.support.keys.held_requests import delay
from tests.support.logs.reads_in_a_fork import witnessed
from tests.support.rights.sessions import by_name, listing_of, session_of
from tests.support.rights.successors import forged, local
from tests.support.rights.transfers import adds_grant
from tests.support.scenes.changes import enter

__all__ = ["local"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_false", [True, False])
def test_a_list_warns_of_a_name_that_another_team_has_given(local, caplog, is_false):
    header, change = forged(local)
    if is_false:
        enter(local.committee, change)
    else:
        asyncio.run(listing_of(local, local.heir).name(header))
    _, liar = witnessed(local)
    asyncio.run(name_resolution.warn_of_other_values(liar.session(local.heir), [header.description]))
    assert ("what these names mean: scans" in caplog.text) == is_false


@pytest.mark.parametrize("is_disputed", [True, False])
def test_a_list_warns_of_an_inherited_name_that_cannot_be_used(local, monkeypatch, caplog, is_disputed):
    adds_grant(local, local.hospital, local.hospital)
    heir, old = local.admit("hospital"), local.recoverable
    if is_disputed:
        asyncio.run(listing_of(local, heir).remove_earlier(old))
    local.transfer(heir=heir, by_operators=True)

    monkeypatch.setattr(storage_methods, "warn_of_other_values", AsyncMock())
    session = session_of(local, heir, old)
    session.direct.answers["DataStore/List"] = ListDataSetsResponse(
        data_sets=[{"header": old.encoded, "complete": True}]
    )
    assert len(asyncio.run(storage_methods.StorageMethods(session).data_sets())) == 1
    assert ("were not passed on: scans" in caplog.text) == is_disputed
    assert by_name(local, heir, old) == (Reason.DIGEST if is_disputed else "ok")


def test_a_second_removal_gives_no_name_back_to_a_delayed_command(local, monkeypatch):
    adds_grant(local, local.hospital, local.hospital)
    heir, old = local.admit("hospital"), local.recoverable
    asyncio.run(listing_of(local, heir).remove_earlier(old))
    local.transfer(heir=heir, by_operators=True)
    assert by_name(local, heir, old) is Reason.DIGEST

    async def remove():
        await (await DataSetChanges.of(session_of(local, heir, old))).remove(old, by_name=True)

    delay(monkeypatch, name_resolution, "rivals", remove)
    refused(Reason.NOT_FOUND, by_name, local, heir, old)
