"""The words that a member types count, also if its folder has older rosters."""

import pytest

from keyquorum.cluster.profile import load_profile
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.joining.register import peek_item
from keyquorum_core.operators.roster import sign_roster
from tests.adversarial.coordinator.test_lying_board import called, key_of, made
from tests.adversarial.ledger import test_trust_starts_today as today

__all__ = ["called", "made"]


class Left:
    """One operator is enough. Per leaves in roster 2, and later signs another roster 2 with its own custodians."""

    def __init__(self, board, monkeypatch):
        self.scene = board
        monkeypatch.setattr("keyquorum_runtime.joining.dialogue.wait_for", self._press_control_c)
        board.apply(operator_threshold=1, owners={})
        self.first = board.board.register.roster

    @staticmethod
    def _press_control_c(missing):
        if text := missing():
            raise UnavailableError(Reason.TIMEOUT, f"Waiting: {text}")

    def join(self):
        return self.scene.join("owner", "bob", "--words", self.words)

    def apply(self, *operators):
        s = self.scene
        s.apply(operator_threshold=1, operators=s.words(*operators), owners=s.words("bob"))
        self.call()

    def call(self):
        inbox = self.scene.inbox("olga")
        inbox.view()
        self.words = inbox.words

    def lie(self):
        s, per = self.scene, key_of(self.scene, "per")
        true = s.board.register
        self.false = today.following(self.first, custodians=today.with_keys(self.first, today.new_keys(self.first)))
        shown = [sign_roster(self.false, [per]), sign_roster(true.roster, [Identity.generate()])]
        s.board.lie = lambda items: [*(each for each in items if peek_item(each).digest != true.roster.digest), *shown]

    def pinned(self):
        profile = self.scene.root / "bob/profile.toml"
        return load_profile(profile).roster.digest if profile.exists() else None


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


@pytest.mark.parametrize("before", ["new", "waited", "has a profile"])
def test_the_present_words_lead_into_no_false_cluster(called, monkeypatch, before):
    left = Left(called, monkeypatch)
    bob_before_per_leaves(left, before)
    left.lie()
    said = left.join()
    assert left.pinned() != left.false.digest, said
    assert "have joined" not in said


@pytest.mark.parametrize("before", ["new", "waited", "has a profile"])
def test_the_present_words_work_with_an_honest_board(called, monkeypatch, before):
    left = Left(called, monkeypatch)
    bob_before_per_leaves(left, before)
    said = left.join()
    assert left.pinned() == called.board.register.roster.digest, said
