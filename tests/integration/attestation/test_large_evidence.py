"""Evidence near the limit of its size, as machines with eight GPUs make it."""

from dataclasses import replace

import pytest

from keyquorum_core.attestation.evidence import MAX_DOCUMENT_BYTES, EvidenceDocument
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.scenes.coordinator import Worker, claim, refusal, run_job

pytestmark = pytest.mark.slow


async def test_the_largest_document_reaches_the_custodians_and_a_larger_one_is_refused(owner, alice, worker):
    job = await run_job(owner, alice)
    await claim(worker)
    challenge = await worker.workers.GetChallenge(pb.GetChallengeRequest())
    usual = EvidenceDocument.parse(Worker().evidence(challenge.window_statements))

    def padded(last):
        endorsements = (*(bytes([number]) * 400_000 for number in range(7)), bytes(last))
        return replace(usual, items=(replace(usual.items[0], endorsements=endorsements),)).to_bytes()

    largest = padded(3 + (MAX_DOCUMENT_BYTES - len(padded(3))) // 4 * 3)
    assert MAX_DOCUMENT_BYTES - len(largest) < 4
    assert [event.answer.HasField("share") for event in await worker.release(job, largest)] == [True] * 5
    assert (await refusal(worker.release(job, largest + b"    "))).reason is Reason.TOO_LARGE
