"""Words count against rosters that only name theirs, and a repeated command does no harm."""

import re
import time
from dataclasses import replace

import pytest

from keyquorum.cluster.profile import load_profile
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_gpu_worker.config import load_config
from tests.support.boards import former_operators as today
from tests.support.boards.former_operators import apply, installed, joined_before_per_leaves, left, pool
from tests.support.boards.lying_board import called, key_of, made

__all__ = ["called", "left", "made"]
pytestmark = pytest.mark.slow


def offer_false_successor(left, folder):
    """Per signs a roster that names the true one, in which he is no operator, as its predecessor."""
    s = left.scene
    false = today.following(left.false, previous=s.board.register.roster.digest)
    RosterInUse(load_config(s.root / folder)).follow(sign_roster(false, [key_of(s, "per")]))
    s.board.lie = list
    return false.digest


def hide_roster(left):
    left.lie()
    true = left.scene.board.register.chain[-1].envelope
    left.scene.board.lie = lambda items: [each for each in items if each != true]


def test_a_new_secret_confirms_no_roster_that_only_names_its_own(left):
    pool(left, "old", 2, "olga", "per")()
    join = pool(left, "new", 2, "olga")
    hide_roster(left)
    false = offer_false_successor(left, "pod-1")
    assert "has joined" not in join() or installed(left, "pod-1") != false


def test_words_confirm_no_roster_that_a_worker_took_while_join_waited(left):
    s, join = left.scene, joined_before_per_leaves(left, "worker", "gpu-1")
    (s.root / "gpu-1/joining.db").unlink()  # as one that was set up by hand
    s.join("worker", "gpu-1")
    apply(left, "olga", workers={"gpu-1": {"words": s.request("gpu-1").words, "region": "eu"}})
    left.lie()
    assert "has joined" not in join()
    false = offer_false_successor(left, "gpu-1")
    assert "has joined" not in join() or installed(left, "gpu-1") != false


def test_a_former_operators_list_does_not_count_after_the_present_words(left):
    s, join = left.scene, joined_before_per_leaves(left, "owner", "bob")
    left.lie()
    lie, members = s.board.lie, replace(s.board.register.accepted[MEMBERS].content, version=10**6)
    false = sign_bulletin(members, [key_of(s, "per")])
    s.board.lie = lambda items: [*lie(items), false]
    join()
    s.board.lie = list
    assert "have joined" in join()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ahead", [0, 3000])
def test_a_later_roster_keeps_no_profile_before_its_words(left, ahead):
    s, join = left.scene, joined_before_per_leaves(left, "owner", "bob")
    third = today.following(s.board.register.roster, issued_at=int(time.time()) + ahead)
    signed = sign_roster(third, [key_of(s, "olga")])
    s.board.lie = lambda items: [*items, signed]
    assert "have joined" not in join() or left.pinned() != left.first.digest


@pytest.mark.sampled(1)
@pytest.mark.parametrize("gap", [False, True])
def test_join_can_be_repeated_after_a_roster_was_installed_by_hand(left, gap):
    s, join = left.scene, joined_before_per_leaves(left, "owner", "bob")
    assert "have joined" in join()
    before = s.board.register.roster
    new = today.following(today.following(before) if gap else before)
    signed, profile = sign_roster(new, [key_of(s, "olga")]), s.root / "bob/profile.toml"
    (s.root / "bob/by-hand.json").write_bytes(signed)
    text = re.sub(r"(?m)^roster = .*", 'roster = "by-hand.json"', profile.read_text())
    profile.write_text(text.replace(before.digest, new.digest))
    assert load_profile(profile).roster == new
    s.board.lie = lambda items: [*items, signed]
    assert "have joined" in join()
