"""Kills a restored custodian at the write that brings it back into service. It then refuses, or serves correctly."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc.aio
import pytest

from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_custodian.node import CustodianNode
from keyquorum_protos.v1 import restoration_pb2 as pb
from keyquorum_protos.v1.restoration_pb2_grpc import RestorationStub
from tests.support.bed.committee import committee_with_key
from tests.support.ceremonies import Destroy, Make
from tests.support.custodian import Committee
from tests.support.faults.mortal import MortalCustodian
from tests.support.scenes.restoring import approve, back_up, wreck_and_restore

pytestmark = pytest.mark.slow

ME = "ch-1"


@pytest.fixture
def committee(tmp_path: Path) -> Iterator[Committee]:
    """A committee with one restored and approved custodian.

    Since its backup, one epoch was retired and one was destroyed.
    """
    built = committee_with_key(tmp_path)
    built.generate("key-2")
    backup = back_up(built, ME)
    Make.rotate(built, "key-1").activate()
    Destroy(built, "key-2", 1).approve().erase()
    wreck_and_restore(built, ME, backup)
    built.ledger.enter(built.roster_envelope)
    built.open_all()
    approve(built.nodes[ME])
    built.nodes.pop(ME).close()
    yield built
    built.close()


async def vouch(committee: Committee, custodian: MortalCustodian) -> pb.VouchResponse:
    """As a coordinator does it."""

    async def through(channel: grpc.aio.Channel) -> pb.VouchResponse:
        stub = RestorationStub(channel)
        asked = await stub.Challenge(pb.ChallengeRequest(), timeout=10, wait_for_ready=True)
        held = {each.kind: each.version for each in asked.documents}
        said = [node.restoration.testify(ME, asked.nonce, held) for node in committee.nodes.values()]
        request = pb.VouchRequest(
            nonce=asked.nonce,
            testimonies=[testimony for testimony, _ in said],
            documents={document: None for _, documents in said for document in documents},
        )
        return await stub.Vouch(request, timeout=10)

    return await custodian.call(through)


def look(committee: Committee, *, proved: bool) -> None:
    """Check the state on disk, and that no release contradicts it."""
    node = committee.open(ME)
    assert node.restore_state.restored is not proved
    assert released(committee, node, "key-2") is (Reason.KEY_STATE if proved else Reason.RESTORED)
    assert released(committee, node, "key-1") is (None if proved else Reason.RESTORED)
    if proved:
        assert {(row.key_id, row.state) for row in node.keystore.epochs()} == {
            ("key-1", "retired"),
            ("key-2", "destroyed"),
        }
        with pytest.raises(StateError, match="does not need the recovery statement"):
            node.restoration.challenge()
    committee.nodes.pop(ME).close()


def released(committee: Committee, node: CustodianNode, key_id: str) -> Reason | None:
    envelope = sign_manifest(committee.manifest(key_id=key_id), committee.owner.identity)
    request = committee.owner_request(envelope, key_id=key_id)
    try:
        node.gate.release(request)
    except KeyquorumError as error:
        return error.reason
    return None


async def test_a_death_before_or_after_the_end_of_the_restored_state(committee: Committee) -> None:
    custodian = MortalCustodian(committee, ME)
    for when in ("before", "after"):
        await custodian.start(1, when, "prove")
        with pytest.raises(UnavailableError):
            await vouch(committee, custodian)
        custodian.wait_for_death()
        look(committee, proved=when == "after")
