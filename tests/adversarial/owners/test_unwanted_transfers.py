"""A transfer needs no consent. Eve gives her name to the hospital, keeps her key, and controls the coordinator."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.cluster.heirs import require_own
from keyquorum.data.store import Store
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_protos.v1.data_store_pb2 import StoredDataSet
from keyquorum_runtime.rpc.claimed import as_claimed
from tests.adversarial.owners.test_transfers import Scene
from tests.support.scenes.changes import ask


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    made = Scene(tmp_path_factory.mktemp("unwanted") / "cluster")
    made.eve = made.admit("eve")
    made.transfer(made.eve, made.hospital, name="eve")
    yield made
    made.committee.close()


def session_of(scene, keys, stored):
    """The custodians are real, and the coordinator answers each call with the header ``stored``."""

    async def read(topics):
        return SimpleNamespace(statements=ask(scene.committee, topics))

    answer = as_claimed(StoredDataSet(header=stored.encoded))
    return SimpleNamespace(
        connection=lambda role: SimpleNamespace(channel=Mock(), unary=AsyncMock(return_value=answer)),
        unlocked=AsyncMock(return_value=keys),
        inherited=set(),
        changes=lambda role: SimpleNamespace(read=read),
    )


@pytest.mark.parametrize("layout", ["file", "job"])
async def test_a_retired_key_cannot_sign_headers_for_the_data_of_its_heir(scene, layout):
    about = replace(scene.header.description, layout=layout)
    forged = make_header(about, bytes(32), scene.to, scene.eve.identity)
    session = session_of(scene, scene.hospital, forged)
    for attempt in (lambda: require_own(session, forged), lambda: Store(session).get(about.name)):
        with pytest.raises(RefusedError) as caught:
            await attempt()
        assert caught.value.reason is Reason.UNKNOWN_OWNER


async def test_inherited_data_does_not_pass_under_the_heirs_own_name(scene):
    with pytest.raises(RefusedError) as caught:
        await Store(session_of(scene, scene.hospital, scene.sealed(scene.eve))).get("cohort")
    assert caught.value.reason is Reason.UNKNOWN_OWNER


async def test_the_heir_gets_inherited_data_under_the_inherited_name(scene):
    sealed = scene.sealed(scene.eve)
    for header in (sealed, sealed.signed_by(scene.hospital.identity)):
        session = session_of(scene, replace(scene.hospital, name="eve"), header)
        assert (await Store(session).get("cohort")).header == header
