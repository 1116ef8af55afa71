"""Client sessions that talk to custodians without servers."""

import asyncio

import pytest

from keyquorum.data.store import Store
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum.sharing.transfers import TransferMethods
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_protos.v1.custodian_pb2 import DataInput
from keyquorum_protos.v1.data_store_pb2 import RemoveDataSetResponse, StoredDataSet
from tests.support.bed.direct_client import DirectSession
from tests.support.bed.scripted_client import ScriptedSession
from tests.support.scenes.transfers import Scene


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    made = Scene(tmp_path_factory.mktemp("unwanted") / "cluster")
    made.eve = made.admit("eve")
    made.transfer(made.eve, made.hospital, name="eve")
    yield made
    made.committee.close()


def session_of(scene, keys, stored):
    """The coordinator sends the header ``stored`` for every data set. It deletes nothing, and shows no key."""
    answer = StoredDataSet(header=stored.encoded)
    answers = {
        "DataStore/Get": answer,
        "DataStore/Complete": answer,
        "DataStore/Remove": RemoveDataSetResponse(),
        "Sealing/FindData": DataInput(header=stored.encoded),
        "Keys/Get": RefusedError(Reason.UNKNOWN_KEY, "the coordinator shows no key"),
    }
    return ScriptedSession(scene.committee, answers, keys)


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
    return TransferMethods(DirectSession(committee, names=names))
