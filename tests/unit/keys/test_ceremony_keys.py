"""Tests that a custodian erases a ceremony's HPKE key when its part in the ceremony is over.

The key must be gone from the keystore's tables, its file and its log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import Reason
from keyquorum_custodian.keystore.database import blob
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Make, Rebuild, derived, leave_behind, refused
from tests.support.custodian import Committee
from tests.support.fuses import restart

ME = "ch-1"


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    """ch-1 lacks epoch 2."""
    built = found_committee(tmp_path_factory.mktemp("keys"))
    built.generate()
    leave_behind(built, ME)
    built.close()
    return built


@pytest.fixture
def committee(template: Committee, tmp_path: Path) -> Iterator[Committee]:
    copied = template.copy(tmp_path)
    copied.open_all()
    yield copied
    copied.close()


def sealed_rows(committee: Committee, table: str) -> list[bytes]:
    return [blob(sealed) for (sealed,) in committee.open(ME).keystore.select(f"SELECT sealed FROM {table}")]  # noqa: S608


def files(committee: Committee) -> bytes:
    """The keystore's file and its log."""
    return b"".join(path.read_bytes() for path in committee.directory(ME).glob("keystore*"))


def check_erased(committee: Committee, sealed: list[bytes]) -> None:
    assert sealed_rows(committee, "ceremony_keys") == []
    for _ in ("while it serves", "after it ended"):
        left = files(committee)
        for each in sealed:
            for piece in range(0, len(each) - 16, 16):
                assert each[piece : piece + 16] not in left
        committee.close()


def made(committee: Committee) -> list[bytes]:
    """The ceremony keys on the disk."""
    sealed = sealed_rows(committee, "ceremony_keys")
    assert sealed
    assert all(each in files(committee) for each in sealed), "else the test proves nothing"
    return sealed


@pytest.mark.slow
def test_a_making_needs_its_key_until_the_parts_are_opened(committee: Committee) -> None:
    make = Make(committee, committee.plan("key-2")).share()
    (sealed,) = keys = made(committee)
    parts = sealed_rows(committee, "parts")
    assert len(parts) == 2
    make.deliver()
    assert sealed_rows(committee, "ceremony_keys") == sealed_rows(committee, "parts") == []
    error = refused(Reason.STATE, committee.nodes[ME].keystore.ceremony_key, make.id)
    assert "is erased" in error.message
    assert sealed.hex() not in str(error)
    make.activate()
    check_erased(committee, keys + parts)
    assert derived(committee, 1, "key-2")


@pytest.mark.slow
def test_a_custodian_that_is_killed_before_it_overwrites_the_key_does_it_at_the_end(committee: Committee) -> None:
    make = Make(committee, committee.plan("key-2")).share()
    keys = made(committee)
    make.confirm()
    restart(committee, ME)
    assert keys[0] in files(committee), "else the test proves nothing"
    make.activate()
    check_erased(committee, keys)


@pytest.mark.parametrize("step", ["propose", "share", "deliver", "confirm"])
def test_a_cancelled_making_leaves_no_key(committee: Committee, step: str) -> None:
    make = Make(committee, committee.plan("key-2")).propose()
    keys = made(committee)
    getattr(make, step)()
    make.cancel()
    check_erased(committee, keys)


def _restored(repair: Rebuild) -> None:
    repair.restore()


def _cancelled(repair: Rebuild) -> None:
    repair.committee.nodes[ME].ceremonies.cancel(repair.id)


@pytest.mark.parametrize("end", [_restored, _cancelled])
def test_a_rebuilt_custodian_keeps_no_key(committee: Committee, end: Callable[[Rebuild], None]) -> None:
    repair = Rebuild(committee, "key-1", 2, ME).propose()
    keys = made(committee)
    end(repair)
    check_erased(committee, keys)


@pytest.mark.slow
def test_the_key_survives_a_restart_in_the_middle(committee: Committee) -> None:
    make = Make(committee, committee.plan("key-2")).share()
    before = committee.nodes[ME].keystore.ceremony_key(make.id)
    assert isinstance(before, RecipientKey)
    committee.close()
    assert committee.open(ME).keystore.ceremony_key(make.id).to_seed_bytes() == before.to_seed_bytes()
    make.activate()
    assert derived(committee, 1, "key-2")


def test_every_ceremony_has_keys_of_its_own(committee: Committee) -> None:
    one, two = (Make(committee, committee.plan(key_id)).propose() for key_id in ("key-2", "key-3"))
    keys = [
        committee.nodes[name].keystore.ceremony_key(make.id).public for make in (one, two) for name in committee.ids
    ]
    assert len({*keys, *(each.hpke for each in committee.roster.custodians)}) == 9
