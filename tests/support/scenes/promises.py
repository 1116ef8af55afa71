"""Committees for the tests of keyquorum's promises. Their custodians share a clock that the test sets."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from keyquorum_core.ceremony.key_policy import KeyPolicy
from tests.support.bed.clock import Clock
from tests.support.bed.committee import committee_with_key
from tests.support.custodian import THREE, Committee

__all__ = ["FIVE", "open_committee"]

FIVE = (("ch-1", "CH"), ("ch-2", "CH"), ("is-1", "IS"), ("jp-1", "JP"), ("no-1", "NO"))


@contextmanager
def open_committee(folder: Path, size: int = 3, policy: KeyPolicy | None = None) -> Iterator[tuple[Committee, Clock]]:
    """ "2 of 3" or "3 of 5" custodians that serve, with epoch 1 of ``key-1``, by default on a 30-day schedule."""
    clock = Clock()
    members, threshold = (THREE, 2) if size == 3 else (FIVE, 3)
    policy = policy or KeyPolicy(retain_seconds=30 * 86400)
    with closing(committee_with_key(folder, members, {"at_least": threshold}, clock=clock, policy=policy)) as committee:
        yield committee, clock
