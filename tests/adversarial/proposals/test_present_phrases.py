"""The words that a member types count, also if its folder has older rosters."""

import pytest

from tests.support.boards.former_operators import Left
from tests.support.boards.lying_board import called, made

__all__ = ["called", "made"]
pytestmark = pytest.mark.slow


def bob_before_per_leaves(left, before):
    left.call()
    left.scene.join("owner", "bob")
    if before == "waited":
        assert "have not admitted" in left.join()
    if before == "has a profile":
        left.apply("olga", "per")
        left.join()
        assert left.pinned() == left.first.digest
        (left.scene.root / "bob/joining.db").unlink()  # as the errors advise; a profile by hand has none either
        left.scene.join("owner", "bob")
    left.apply("olga")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("before", ["new", "waited", "has a profile"])
def test_the_present_words_lead_into_no_false_cluster(called, monkeypatch, before):
    left = Left(called, monkeypatch)
    bob_before_per_leaves(left, before)
    left.lie()
    said = left.join()
    assert left.pinned() != left.false.digest, said
    assert "have joined" not in said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("before", ["new", "waited", "has a profile"])
def test_the_present_words_work_with_an_honest_board(called, monkeypatch, before):
    left = Left(called, monkeypatch)
    bob_before_per_leaves(left, before)
    said = left.join()
    assert left.pinned() == called.board.register.roster.digest, said
