"""Revocation lists for a coordinator with fake custodians."""

from __future__ import annotations

import time
from typing import Any

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from tests.support.fakes.fake_custodian import CLUSTER, FakeCommittee
from tests.support.scenes.coordinator import Running


def entry(target: str, subject: str, reason: str = "stolen") -> dict[str, object]:
    return {"target": target, "subject": subject, "reason": reason, "at": int(time.time())}


def signed(
    running: Running,
    version: int,
    *revoked: dict[str, object],
    lifted: tuple[dict[str, object], ...] = (),
    signer: Identity | None = None,
    after: bytes = b"",
    **changes: Any,
) -> bytes:
    now = int(time.time())
    members: dict[str, Any] = {
        "cluster": CLUSTER,
        "cluster_id": running.committee.roster.cluster_id,
        "replaces": peek_bulletin(after).digest if after else "",
        "kind": "revocations",
        "version": version,
        "issued_at": now - 5,
        "expires_at": now + 3600,
        "body": {"revoked": list(revoked), "lifted": list(lifted)},
    }
    assert isinstance(running.committee, FakeCommittee)
    return sign_bulletin(Bulletin(**(members | changes)), [signer or running.committee.operator])


async def accept(running: Running, document: bytes) -> list[str]:
    """Give the coordinator a list, as its board does. Returns the ids of the jobs that ended or lost their worker."""
    revocations = running.server.revocations
    stopped = await revocations.accept(document)
    await revocations.relay_once()
    return [job.job_id for job in stopped]
