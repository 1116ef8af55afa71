"""The present words count for every kind of member, whatever its folder has."""

import pytest

from keyquorum.admin.proposals.joining import catch_up
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.operators.roster import sign_roster
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_gpu_worker.config import load_config
from tests.support.boards import former_operators as today
from tests.support.boards.former_operators import apply, installed, joined_before_per_leaves, left, pool
from tests.support.boards.lying_board import called, key_of, made

__all__ = ["called", "left", "made"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("replicas", [1, 2], ids=["waited", "joined"])
def test_a_replica_starts_from_the_roster_of_its_new_secret(left, replicas):
    pool(left, "old", replicas, "olga", "per")()
    join = pool(left, "new", 2, "olga")
    left.lie()
    if "has joined" in (said := join()):
        assert RosterInUse(load_config(left.scene.root / "pod-1")).current != left.false, said
    left.scene.board.lie = list
    assert "has joined" in join()
    assert installed(left, "pod-1") == left.scene.board.register.roster.digest


def test_the_present_words_pin_no_false_roster_in_a_profile(left):
    join = joined_before_per_leaves(left, "owner", "bob")
    left.lie()
    said = join()
    assert left.pinned() != left.false.digest, said
    left.scene.board.lie = list
    assert "have joined" in join()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ahead", [False, True])
def test_the_present_words_confirm_no_profile_with_a_false_roster(left, ahead):
    s, join = left.scene, joined_before_per_leaves(left, "owner", "bob")
    left.lie()
    if ahead:
        lie, third = s.board.lie, sign_roster(today.following(left.false), [key_of(s, "per")])
        s.board.lie = lambda items: [*lie(items), third]
    catch_up(s.root / "bob/profile.toml")  # the stated limit
    s.board.lie = list
    (s.root / "bob/joining.db").unlink()
    s.join("owner", "bob")
    apply(left, "olga")
    said = join()
    assert "have joined" not in said or left.pinned() == s.board.register.roster.digest, said


def test_a_worker_with_a_configuration_gets_the_roster_of_the_words(left):
    s, join = left.scene, joined_before_per_leaves(left, "worker", "gpu-1")
    (s.root / "gpu-1/joining.db").unlink()  # as one that was set up by hand
    s.join("worker", "gpu-1")
    apply(left, "olga", workers={"gpu-1": {"words": s.request("gpu-1").words, "region": "eu"}})
    assert "has joined" in join()
    left.lie()
    s.board.lie = lambda items: 1 / 0  # the board fails
    roster = RosterInUse(load_config(s.root / "gpu-1"))
    roster.follow(sign_roster(left.false, [key_of(s, "per")]))
    assert roster.current.digest != left.false.digest


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("role", "name"), [("worker", "gpu-1"), ("custodian", "ch-1")])
def test_a_server_that_has_joined_does_not_ignore_new_words_silently(left, role, name):
    join = joined_before_per_leaves(left, role, name)
    left.lie()
    said = join()
    assert "has joined" not in said or "NOT used" in said


def test_a_new_custodian_installs_no_false_roster(left):
    left.scene.join("custodian", "no-1", "--words", left.words)
    apply(left, "olga", custodians=left.scene.words("ch-1", "de-1", "no-1"))
    left.lie()
    assert "has joined" not in left.scene.join("custodian", "no-1", "--words", left.words)
    assert installed(left, "no-1") is None


def test_founding_words_do_not_replace_the_present_ones(left):
    s, join = left.scene, joined_before_per_leaves(left, "owner", "bob")
    left.lie()
    join()
    said = s.join("owner", "bob", "--words", s.request("olga").words)
    assert left.pinned() != left.false.digest
    assert "trusts the roster" not in said


def test_a_replica_with_a_newer_secret_does_not_start_without_the_board(left, monkeypatch):
    def away(*_):
        raise UnavailableError(Reason.UNAVAILABLE, "the board is away")

    (before := pool(left, "old", 2, "olga", "per"))()
    join = pool(left, "new", 2, "olga")
    monkeypatch.setattr("keyquorum_runtime.joining.member.Member.look", away)
    assert "has joined" in before()
    assert "has joined" not in join()
