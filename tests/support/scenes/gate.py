"""Shared fixtures for tests of the release gate: a clock, and assertions about refusals."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job import manifest
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.release.gate import ReleaseRequest
from tests.support.bed.clock import Clock
from tests.support.bed.committee import committee_with_key
from tests.support.custodian import Committee
from tests.support.scenes.releases_made import release_count


@contextmanager
def gates(folder: Path) -> Iterator[tuple[Committee, Clock]]:
    """Custodians in this process that hold key-1, and their clock."""
    clock = Clock()
    committee = committee_with_key(folder, clock=clock)
    yield committee, clock
    committee.close()


def refused(node: CustodianNode, request: ReleaseRequest, check: str, reason: Reason) -> KeyquorumError:
    """Assert that ``check`` refuses ``request`` with ``reason``, and that the custodian's state is unchanged (G8)."""
    before = release_count(node.keystore)
    with pytest.raises(KeyquorumError) as caught:
        node.gate.release(request)
    assert (caught.value.details["check"], caught.value.reason) == (check, reason)
    assert caught.value.details["custodian"] == "ch-1"
    assert release_count(node.keystore) == before
    return caught.value


def evidence_refused(
    committee: Committee, node: CustodianNode, evidence: bytes, reason: Reason, envelope: bytes | None = None
) -> KeyquorumError:
    return refused(node, committee.worker_request(evidence, envelope), "recipient", reason)


def signed(committee: Committee, **changes: Any) -> bytes:
    return manifest.sign_manifest(committee.manifest(**changes), committee.owner.identity)
