"""Client sessions that talk to custodians without servers."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.data.store import Store
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum.sharing.transfers import TransferMethods
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation, LedgerStatements
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import RefusedError
from keyquorum_protos.v1.data_store_pb2 import StoredDataSet
from keyquorum_runtime.rpc.unverified import as_unverified
from tests.support.scenes.changes import ask, enter, signed_statements
from tests.support.scenes.transfers import Scene


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    made = Scene(tmp_path_factory.mktemp("unwanted") / "cluster")
    made.eve = made.admit("eve")
    made.transfer(made.eve, made.hospital, name="eve")
    yield made
    made.committee.close()


def session_of(scene, keys, stored):
    """The custodians are real, and the coordinator answers each call with the header ``stored``."""

    def content(stated):
        return {name_of(each).digest: each for each in scene.committee.ledger.contents.values()}[stated.digest]

    async def read(topics, contents=False):
        return SimpleNamespace(statements=ask(scene.committee, topics), content=content)

    async def asked(topics, changes):
        return SimpleNamespace(statements=ask(scene.committee, topics, changes))

    async def entered(change, restricts):
        enter(scene.committee, change)
        return Confirmation(ChangeOutcome.IN_FORCE, {}, applied=True)

    answer = as_unverified(StoredDataSet(header=stored.encoded))
    connection = SimpleNamespace(channel=Mock(), unary=AsyncMock(return_value=answer), changing=asyncio.Lock())
    return SimpleNamespace(
        connection=lambda role: connection,
        profile=SimpleNamespace(
            roster=scene.committee.roster, principal=lambda role: SimpleNamespace(name=keys.name, actor="")
        ),
        clock=scene.committee.clock,
        unlocked=AsyncMock(return_value=keys),
        inherited=set(),
        changes=lambda role: SimpleNamespace(read=read, ask=asked, enter=entered),
    )


def listing_of(scene, keys):
    return asyncio.run(ServiceListing.of(session_of(scene, keys, scene.header)))


def pushes(scene, keys, name):
    asyncio.run(listing_of(scene, keys).name(scene.sealed(keys, name=name)))


def by_name(scene, keys, sent):
    """What a client says if the coordinator sends this data set for its name."""
    try:
        asyncio.run(Store(session_of(scene, keys, sent)).meant("scans"))
    except RefusedError as error:
        return error.reason
    return "ok"


def client(committee, names):
    def reading(question):
        contents = {name_of(each).digest: each for each in committee.ledger.contents.values()}
        found = LedgerStatements(committee.roster, question, signed_statements(committee, question, names), {})
        return SimpleNamespace(statements=found, content=lambda stated: contents[stated.digest])

    async def read(topics, changes=(), contents=False):
        return reading(Question("0" * 32, tuple(sorted(each.tag for each in topics)), tuple(changes)))

    async def about_owner(name):
        return reading(Question("0" * 32, owner=name))

    changes = SimpleNamespace(read=read, ask=read, about_owner=about_owner)
    return TransferMethods(
        SimpleNamespace(
            changes=lambda _: changes, profile=SimpleNamespace(roster=committee.roster, operator=None, owner=None)
        )
    )
