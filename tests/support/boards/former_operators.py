"""Rosters that operators sign after they have left."""

from dataclasses import replace

import pytest

from keyquorum.cluster.profile import load_profile
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.joining.register import peek_item
from keyquorum_core.operators.roster import peek_roster, sign_roster
from tests.support.boards.lying_board import key_of

OLGA, PER, QUINN = (Identity.generate() for _ in range(3))


def following(roster, **changes):
    members = {"version": roster.version + 1, "previous": roster.digest, "first_roster": roster.cluster_id}
    return replace(roster, **members | changes)


def with_keys(roster, identities):
    return tuple(replace(each, identity=identities[each.id].public) for each in roster.custodians)


def new_keys(roster):
    return {each.id: Identity.generate() for each in roster.custodians}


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
        self.false = following(self.first, custodians=with_keys(self.first, new_keys(self.first)))
        shown = [sign_roster(self.false, [per]), sign_roster(true.roster, [Identity.generate()])]
        s.board.lie = lambda items: [*(each for each in items if peek_item(each).digest != true.roster.digest), *shown]

    def pinned(self):
        profile = self.scene.root / "bob/profile.toml"
        return load_profile(profile).roster.digest if profile.exists() else None


@pytest.fixture
def left(called, monkeypatch):
    left = Left(called, monkeypatch)
    monkeypatch.setattr("keyquorum_gpu_worker.enrolment.pools.wait_for", left._press_control_c)
    left.call()
    called.join("owner", "bob")
    return left


def apply(left, *operators, **more):
    s = left.scene
    s.apply(operator_threshold=1, operators=s.words(*operators), owners=s.words("bob"), **more)
    left.call()


def installed(left, folder):
    path = left.scene.root / folder / "roster.json"
    return peek_roster(path.read_bytes()).digest if path.exists() else None


def pool(left, folder, replicas, *operators):
    s = left.scene
    s.join("worker", "pod", "--pool", folder=folder)
    apply(left, *operators, workers={"pod": {"words": s.request(folder).words, "replicas": replicas, "region": "eu"}})
    assert "has joined" in s.join("worker", "pod", "--pool", "--words", left.words, folder=folder)
    return lambda: s.join("worker", "pod-1", "--pool-secret", s.root / folder / "secret")


def joined_before_per_leaves(left, role, name):
    s = left.scene
    workers = {"gpu-1": {"words": s.request("gpu-1").words, "region": "eu"}}
    apply(left, "olga", "per", workers=workers)
    assert " joined" in s.join(role, name, "--words", left.words)
    apply(left, "olga", workers=workers)
    return lambda: s.join(role, name, "--words", left.words)
