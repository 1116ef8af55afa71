"""Tests a coordinator that withholds the operators' revocations (G2).

It talks to a real custodian process over mTLS, as the coordinator that the roster names. The operator has the
signed document as a file. Whatever the coordinator does, everything that the document lists is refused from then on.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_protos.v1 import custodian_pb2_grpc as rpc
from keyquorum_runtime.rpc.errors import from_status
from tests.support.bed.committee import found_committee
from tests.support.custodian import (
    Committee,
    CustodianProcess,
    custodian_command,
    start_custodian_process,
)
from tests.support.vendor import bulletin

pytestmark = pytest.mark.slow

NAME = "ch-1"


def document(committee: Committee, version: int) -> bytes:
    owner = {
        "target": "owner",
        "subject": committee.owner.identity.public.fingerprint,
        "reason": "left the project",
        "at": 1_800_000_000,
    }
    made = bulletin("revocations", {"revoked": [owner], "lifted": []}, version)
    return sign_bulletin(replace(made, cluster_id=committee.roster.cluster_id), [committee.operator.identity])


@pytest.fixture(scope="module")
def committee(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Committee]:
    built = found_committee(tmp_path_factory.mktemp("withheld"))
    built.generate()
    built.close()
    yield built
    built.close()


@pytest.fixture
def process(committee: Committee) -> Iterator[CustodianProcess]:
    started = start_custodian_process(committee.directory(NAME))
    yield started
    assert started.stop() == 0


def take(committee: Committee, folder: Path, version: int, *arguments: str) -> dict[str, object]:
    """The custodian's admin runs the command on the file that the operators sent."""
    path = folder / f"revocations-{version}.json"
    path.write_bytes(document(committee, version))
    done = custodian_command("install", path, "--dir", committee.directory(NAME), "--json")
    out: dict[str, object] = json.loads(done.stdout)
    assert done.returncode == (1 if "error" in out else 0)
    return out


class Coordinator:
    """A malicious coordinator that holds the TLS key that the roster names."""

    def __init__(self, committee: Committee, process: CustodianProcess) -> None:
        self.committee = committee
        self.process = process

    async def release(self) -> KeyquorumError | None:
        """Ask for the owner's share, and return the reason of the refusal."""
        async with self.committee.channel(NAME, self.process.address) as channel:
            call = rpc.CustodianStub(channel).Release()
            await call.write(self.committee.message(NAME, self.committee.owner_request()))
            await call.done_writing()
            (answer,) = [each async for each in call]
        return None if answer.HasField("share") else from_status(answer.refusal)


async def test_a_coordinator_that_withholds_a_list_cannot_keep_it_from_an_admin(
    committee: Committee, process: CustodianProcess, tmp_path: Path
) -> None:
    coordinator = Coordinator(committee, process)
    assert await coordinator.release() is None
    # The list is not in the ledger, so the custodian's admin installs it.
    accepted = take(committee, tmp_path, 2)
    assert (accepted["kind"], accepted["version"], accepted["accepted"]) == ("revocations", 2, True)
    error = await coordinator.release()
    assert error is not None
    assert (error.reason, error.details["check"]) == (Reason.REVOKED, "revocation")


async def test_killed_after_accepting_it_still_refuses_and_one_that_is_down_takes_it_at_its_start(
    committee: Committee, tmp_path: Path
) -> None:
    process = start_custodian_process(committee.directory(NAME))
    take(committee, tmp_path, 3)
    process.kill()
    (committee.directory(NAME) / "bulletins" / "revocations.json").unlink()
    left = take(committee, tmp_path, 4)
    assert (left["version"], left["accepted"]) == (4, False)
    process = start_custodian_process(committee.directory(NAME))
    try:
        error = await Coordinator(committee, process).release()
        assert error is not None
        assert error.reason is Reason.REVOKED
        assert error.details["revocations_version"] == "4"
    finally:
        assert process.stop() == 0
