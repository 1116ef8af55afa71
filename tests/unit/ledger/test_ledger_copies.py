"""Tests custodians' copies of leaves: segments prove their position, and the newest leaves are kept without gaps."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.ledger.proofs import reader_of
from keyquorum_core.ledger.segments import Segment, cut_segment
from keyquorum_custodian.ledger.copies import EntryCopies
from tests.support.ledger import MemoryLog


def make_segment(log: MemoryLog, first: int, end: int, size: int) -> Segment:
    return cut_segment(first, log._leaves[first:end], size, reader_of(log._nodes))


@pytest.mark.slow
def test_a_segment_proves_its_leaves_at_every_place() -> None:
    log = MemoryLog(LogSigner.generate("demo/ledger"), lambda: 1.0)
    log.fill(20)
    for size in range(1, 21):
        for first in range(size):
            for end in range(first + 1, size + 1):
                make_segment(log, first, end, size).verify(log.root(size))


def test_changed_moved_or_missing_leaves_are_refused() -> None:
    log = MemoryLog(LogSigner.generate("demo/ledger"), lambda: 1.0)
    log.fill(20)
    good = make_segment(log, 5, 9, 20)
    for changes in (
        {"leaves": (*good.leaves[:-1], b"other")},
        {"leaves": good.leaves[::-1]},
        {"leaves": good.leaves[:-1]},
        {"leaves": ()},
        {"first": 6},
        {"first": 2**64 - 1},
        {"size": 19},
        {"before": good.after},
        {"after": ()},
    ):
        with pytest.raises(KeyquorumError) as caught:
            dataclasses.replace(good, **changes).verify(log.root(20))
        assert caught.value.reason is Reason.LEDGER_PROOF, changes


def leaves(first: int, end: int) -> list[bytes]:
    return [b"leaf %06d" % number for number in range(first, end)]


def test_the_newest_leaves_are_kept_without_gaps_across_restarts(tmp_path: Path) -> None:
    copies = EntryCopies(tmp_path / "copies.db", max_leaves=100)
    assert copies.range("a") == (0, 0)
    assert copies.keep("a", 10, leaves(10, 20)) == (10, 20)
    assert copies.keep("a", 15, leaves(15, 25)) == (10, 25), "an overlap"
    assert copies.keep("a", 3, leaves(3, 9)) == (10, 25), "older leaves are not needed"
    assert copies.keep("b", 0, leaves(0, 3)) == (0, 3)
    copies.close()
    copies = EntryCopies(tmp_path / "copies.db", max_leaves=100)
    assert copies.read("a", 12) == leaves(12, 25)
    assert copies.read("a", 9) == copies.read("a", 25) == []
    assert copies.keep("a", 30, leaves(30, 35)) == (30, 35), "a gap"
    first, end = copies.keep("a", 35, leaves(35, 200))
    assert end == 200
    assert 50 <= end - first <= 100
    assert copies.read("a", first) == leaves(first, 200)
    assert copies.range("b") == (0, 3)
    copies.close()


def test_the_file_is_limited_in_bytes_and_answers_in_pieces(tmp_path: Path) -> None:
    copies = EntryCopies(tmp_path / "copies.db", max_bytes=3 << 20)
    for number in range(8):
        first, end = copies.keep("a", number, [bytes(700_000)])
        assert end == number + 1
        assert (end - first) * 700_000 <= 3 << 20
    assert len(copies.read("a", first)) == 1
    copies.close()


def test_leaves_that_must_adjoin_never_replace_the_copies(tmp_path: Path) -> None:
    copies = EntryCopies(tmp_path / "copies.db")
    assert copies.keep("log", 0, [b"a", b"b"], adjoining=True) == (0, 2)
    assert copies.keep("log", 3, [b"d"], adjoining=True) == (0, 2)
    assert copies.keep("log", 1, [b"b", b"c"], adjoining=True) == (0, 3)
    assert copies.read("log", 0) == [b"a", b"b", b"c"]
    copies.close()


def test_a_damaged_file_is_replaced(tmp_path: Path) -> None:
    file = tmp_path / "copies.db"
    file.write_bytes(b"not a database" * 1000)
    copies = EntryCopies(file)
    with pytest.raises(UnavailableError):
        copies.range("a")
    assert copies.keep("a", 0, leaves(0, 3)) == (0, 3)
    copies.close()


@pytest.mark.parametrize("end", [15, 20, 275, 276, 277, 1000])
def test_many_leaves_at_once_keep_their_numbers(tmp_path, end):
    copies = EntryCopies(tmp_path / "copies.db")
    copies.keep("a", 10, leaves(10, 20))
    assert copies.keep("a", 13, leaves(13, end)) == (10, max(20, end))
    assert copies.read("a", 10) == leaves(10, max(20, end))
    copies.close()
