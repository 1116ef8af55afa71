"""Tests that a custodian opens most epochs lazily and verifies each certificate once, but uses nothing unverified."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_custodian.keys import certificates, epochs
from tests.support.bed.committee import found_committee
from tests.support.custodian import Committee

pytestmark = pytest.mark.slow

ME = "ch-1"


@pytest.fixture
def committee(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Committee]:
    monkeypatch.setattr(epochs, "_OPENED_AT_START", 0)
    built = found_committee(tmp_path)
    built.open_all()
    built.generate()
    built.close()
    built.open(ME)
    yield built
    built.close()


def verifying(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The certificates whose signatures are verified from now on."""
    seen: list[object] = []
    verify = certificates.verify_certificate

    def watched(*arguments: object) -> None:
        seen.append(arguments)
        verify(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(certificates, "verify_certificate", watched)
    return seen


def restart(committee: Committee) -> None:
    committee.nodes.pop(ME).close()
    committee.open(ME)


def test_a_certificate_is_verified_once_and_its_seeds_are_opened_when_they_are_used(
    committee: Committee, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = verifying(monkeypatch)
    before = committee.nodes[ME].epochs.active("key-1", 1).contributions(bytes(32))
    restart(committee)
    held = committee.nodes[ME].epochs.active("key-1", 1)
    assert not held._keyed
    assert held.contributions(bytes(32)) == before
    assert held.indices == tuple(before)
    assert seen == []


@pytest.mark.parametrize("change", ["DELETE FROM verified_epochs", "UPDATE verified_epochs SET facts = x'00'"])
def test_without_the_record_it_is_verified_again(
    committee: Committee, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    store = committee.nodes[ME].keystore
    with store.transaction():
        store.change(change)
    seen = verifying(monkeypatch)
    restart(committee)
    assert len(seen) == 1
    restart(committee)
    assert len(seen) == 1


def test_another_certificate_or_seed_on_the_disk_is_refused_when_the_epoch_is_used(committee: Committee) -> None:
    """Somebody with access to the file replaces what was verified."""
    store = committee.nodes[ME].keystore
    row = store.epoch("key-1", 1)
    assert row is not None
    forged = row.certificate.replace(b'"sig":"', b'"sig":"AAAA', 1)
    with store.transaction():
        store.change("UPDATE epochs SET certificate = ?", forged)
    restart(committee)
    with pytest.raises(KeyquorumError) as caught:
        committee.nodes[ME].gate.release(committee.owner_request())
    assert caught.value.reason in (Reason.SIGNATURE, Reason.MALFORMED)
    store = committee.nodes[ME].keystore
    with store.transaction():
        store.change("UPDATE epochs SET certificate = ?", row.certificate)
        store.change("DELETE FROM seeds WHERE idx = (SELECT min(idx) FROM seeds)")
    with pytest.raises(RefusedError) as refused:
        committee.nodes[ME].gate.release(committee.owner_request())
    assert refused.value.reason is Reason.CEREMONY
