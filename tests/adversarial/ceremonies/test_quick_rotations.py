"""What a rotation leaves out must not help a liar (docs/adr/0076-a-rotation-keeps-its-messages.md)."""

from __future__ import annotations

import asyncio
import contextlib
import json
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.background import Followed
from keyquorum_core.crypto.signing import Identity, open_envelope, sign, sign_to_get_back
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.cosignatures import Cosigner, verify_signature
from keyquorum_custodian.server.calls.services import CeremoniesService
from keyquorum_protos.v1 import custodian_pb2 as pb

TYPE = "application/x"


def test_a_remembered_signature_counts_only_for_its_message_key_and_other_half():
    mine, other = Identity.generate(), Identity.generate()
    envelope = sign_to_get_back(mine, TYPE, b"mine")
    assert open_envelope(envelope, TYPE, mine.public, "it") == b"mine"
    made, second = json.loads(envelope), json.loads(sign(mine, TYPE, b"another"))
    for document, signer in (
        (made, other),
        (second | {"signatures": made["signatures"]}, mine),
        (made | {"signatures": [made["signatures"][0], second["signatures"][1]]}, mine),
        (made | {"signatures": [second["signatures"][0], made["signatures"][1]]}, mine),
    ):
        with pytest.raises(RefusedError) as caught:
            open_envelope(json.dumps(document).encode(), TYPE, signer.public, "it")
        assert caught.value.reason is Reason.SIGNATURE


def test_an_own_cosignature_counts_only_for_its_checkpoint():
    cosigner, checkpoint = Cosigner.generate("witness"), Checkpoint("log", 1, bytes(32))
    for key, line in zip(cosigner.keys, cosigner.cosign(checkpoint, 5), strict=True):
        assert verify_signature(key, checkpoint, line) == 5
        with pytest.raises(RefusedError) as caught:
            verify_signature(key, Checkpoint("log", 2, bytes(32)), line)
        assert caught.value.reason is Reason.SIGNATURE


async def test_a_report_is_left_out_only_if_another_one_follows():
    reports: Followed[str] = Followed()
    reports.add("first")
    assert await reports.stays_last("first", 0)
    waiting = asyncio.create_task(reports.stays_last("first", 3600))
    await asyncio.sleep(0)
    reports.add("second")
    assert not await waiting


@pytest.mark.parametrize(("refusals", "calls"), [(2, 3), (9, 4)])
async def test_activate_waits_a_moment_for_the_decision_and_never_does_without_it(refusals, calls):
    undecided = UnavailableError(Reason.LEDGER_UNWITNESSED, "not decided yet")
    node, activate = Mock(), AsyncMock(side_effect=[*[undecided] * refusals, None])
    node.canary.any, node.ceremonies.steps.return_value.activate = False, activate
    with pytest.raises(UnavailableError) if refusals > calls else contextlib.nullcontext():
        await CeremoniesService(node).Activate(pb.ActivateRequest(), None)
    assert activate.await_count == calls
