"""Tests a custodian whose hardware module is slow."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.metrics import CustodianMetrics
from keyquorum_custodian.server.calls.services import CustodianService
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.bed.committee import found_committee
from tests.support.outside.softhsm import MODULE, PIN, a_token, needs_softhsm

pytestmark = pytest.mark.slow


@needs_softhsm
async def test_it_delays_only_the_release_that_needs_it(tmp_path):
    committee, token = found_committee(tmp_path), Pkcs11Token.open(MODULE, PIN, a_token().label)
    node, answers_again = committee.open_all()["ch-1"], threading.Event()
    reseal(node.keystore, TokenWrapping(token, SealingScheme.PKCS11_SEEDS))
    committee.generate()
    release = committee.message("ch-1", committee.owner_request(), "needs the token")
    busy = asyncio.create_task(token.session.ask(lambda session: answers_again.wait(30)))
    await asyncio.sleep(0)

    async def requests():
        yield release
        yield pb.ReleaseRequest(request_id="does not")

    answers = CustodianService(node, CustodianMetrics("ch-1", "CH")).Release(
        requests(), SimpleNamespace(invocation_metadata=tuple)
    )
    try:
        assert (await anext(answers)).request_id == "does not"
        answers_again.set()
        await busy
        assert [answer.HasField("share") async for answer in answers] == [True]
    finally:
        answers_again.set()
        committee.close()
