"""The gate under a roster that names no ledger, or whose ledger commits no changes."""

import dataclasses
from pathlib import Path

import pytest

from keyquorum_core.errors import Reason
from keyquorum_custodian.release.gate import ReleaseRequest
from tests.support.bed.clock import Clock
from tests.support.custodian import build_committee
from tests.support.legacy.committees import open_older_committee
from tests.support.scenes.gate import refused, signed
from tests.support.scenes.slots import logged, slot_request


@pytest.mark.slow
def test_under_a_roster_that_names_no_ledger_nothing_is_released(tmp_path: Path) -> None:
    """A missing ledger does not relax the gate: the gate stays closed."""
    clock = Clock()
    committee = build_committee(tmp_path, clock=clock, with_log=False)
    committee.generate()
    node = committee.nodes["ch-1"]
    envelope = signed(committee)
    bare = ReleaseRequest(envelope, b"", committee.leaf(envelope, b"").to_bytes())
    inclusion = committee.ledger.append(bare.leaf)
    for request in (
        bare,
        dataclasses.replace(bare, inclusion=inclusion),
        dataclasses.replace(bare, inclusion=inclusion, update=committee.ledger.update(0)),
    ):
        refused(node, request, "ledger", Reason.LEDGER_ORIGIN)
    assert any("no ledger" in warning for warning in node.warnings())
    committee.close()


def test_slots_need_a_ledger_that_commits_changes(tmp_path):
    with open_older_committee(tmp_path, 3) as (committee, _):
        refused(committee.nodes["ch-1"], logged(committee, slot_request(committee)), "slots", Reason.UNSUPPORTED)
