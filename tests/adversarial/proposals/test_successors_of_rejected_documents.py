"""The board's newest version is void, and the one in force loses its threshold when per is removed."""

import time
from dataclasses import replace

import pytest

from keyquorum.admin.revocations import lists as revocations
from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import COORDINATORS_POLICY, CUSTODIANS_POLICY, MEMBERS
from keyquorum_core.revocations import Revocations, check_follows
from tests.support.boards.founded import founded, scene
from tests.support.boards.hostile_operator import ALICE, JOB, SAME, next_members, post, remove_per, stated, two_lists
from tests.support.boards.revocations import answer_at_a_terminal, in_use, run
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def revoke(scene, monkeypatch, held, answers=(), signers=("olga", "per")):
    """quinn revokes a job. The coordinator has ``held``."""
    stated(scene, monkeypatch)
    if answers:
        answer_at_a_terminal(monkeypatch, *answers)
    return run(scene, monkeypatch, "quinn", held, signers, "job", JOB)


def strand(scene, monkeypatch, in_force, void):
    for each in (in_force, void):
        post(scene, each, "olga", "per")
        stated(scene, monkeypatch)
    roster = scene.plan(operators=scene.words("olga", "quinn"), **SAME)[0]
    scene.inbox("quinn").sign(scene.inbox("olga").propose(roster).digest)
    stated(scene, monkeypatch)
    for reason, each in ((Reason.STATE, in_force), (Reason.ROLLBACK, void)):
        assert "keyquorum cluster apply" in refused(reason, scene.inbox("quinn").sign, each.digest).next_step


def stranded_lists(scene, monkeypatch):
    """Returns the void list, which revokes alice. The one in force is empty."""
    real, second = two_lists(scene)
    void = replace(second, version=3)
    strand(scene, monkeypatch, replace(second, body=real.body), void)
    return void


def apply(scene, monkeypatch):
    digests = [each.digest for each in remove_per(scene)]
    assert [each.digest for each in remove_per(scene)] == digests
    for each in digests:
        scene.inbox("quinn").sign(each)
    found = stated(scene, monkeypatch)
    assert not remove_per(scene)
    return found


def list_in_use(scene, void):
    found = in_use(scene)
    check_follows(Revocations.read(void), found)  # as the coordinator does
    assert found.version == void.version + 1
    return found


@pytest.mark.sampled(1)
@pytest.mark.parametrize("slot", [CUSTODIANS_POLICY, COORDINATORS_POLICY, MEMBERS, "issuers"])
def test_apply_follows_the_ledgers_version(scene, monkeypatch, slot):
    second = next_members(scene, kind="issuers", body={}, replaces="")  # the file does not describe it
    if last := scene.board.register.last(slot):
        second = replace(last.content, version=2, replaces=last.digest)
    strand(scene, monkeypatch, second, replace(second, version=3))
    made = apply(scene, monkeypatch)[slot]
    assert (made.version, made.replaces) == (4, second.digest)


def test_apply_shows_and_keeps_the_revocations_of_a_void_list(scene, monkeypatch):
    void = stranded_lists(scene, monkeypatch)
    assert f"+ owner {ALICE}: REVOKED" in scene.client("olga", "cluster", "plan", scene.root / "cluster.yaml")
    apply(scene, monkeypatch)
    assert list_in_use(scene, void).find("owner", ALICE)


def test_apply_takes_no_lift_from_a_void_list(scene):
    _, second = two_lists(scene)
    void = replace(second, version=3, body={"revoked": [], "lifted": second.body["revoked"]})
    assert revocations.body_after_rejected(second, void) == second.body


@pytest.mark.sampled(1)
@pytest.mark.parametrize("answers", [(True,), (False, True)], ids=["keep", "cancel"])
def test_revoke_follows_the_ledgers_version(scene, monkeypatch, answers):
    void = stranded_lists(scene, monkeypatch)
    assert "NOT IN FORCE YET" in revoke(scene, monkeypatch, void, answers)
    (made,) = scene.board.register.proposals
    scene.inbox("olga").sign(made.digest)
    found = list_in_use(scene, void)
    assert found.find("job", JOB)
    assert bool(found.find("owner", ALICE)) == answers[0]


def test_revoke_does_not_trust_a_list_of_earlier_operators(scene, monkeypatch):
    void = stranded_lists(scene, monkeypatch)
    in_line = replace(void, replaces=stated(scene, monkeypatch)["revocations"].digest)
    assert "nothing was signed" in revoke(scene, monkeypatch, in_line, signers=("quinn", "per"))
    assert "skips too many" in revoke(scene, monkeypatch, replace(void, version=2**53 - 2))
    far = void.issued_at + 10**8
    assert "NOT_YET_VALID" in revoke(scene, monkeypatch, replace(void, issued_at=far, expires_at=far + 99))
    said = revoke(scene, monkeypatch, void, signers=("olga",))
    assert "SIGNATURE_MISSING" in said
    assert "keyquorum cluster apply" in said
    assert not scene.board.register.proposals


def test_revoke_does_not_follow_a_list_that_is_too_late(scene, monkeypatch):
    real, second = two_lists(scene)
    late = post(scene, replace(second, last_moment=int(time.time()) - 5), "olga", "per")
    revoke(scene, monkeypatch, late, (True,))
    (made,) = scene.board.register.proposals
    assert made.replaces == real.digest
    scene.inbox("olga").sign(made.digest)
    assert list_in_use(scene, late).find("job", JOB)


def test_earlier_operators_do_not_choose_the_end_date(scene, monkeypatch):
    _, second = two_lists(scene)
    entry = {**second.body["revoked"][0], "target": "job", "subject": JOB}
    in_force = replace(second, body={"revoked": [entry], "lifted": []})
    strand(scene, monkeypatch, in_force, replace(in_force, version=3))
    forged = replace(in_force, version=4, expires_at=2**53 - 1)
    revoke(scene, monkeypatch, forged)
    (made,) = scene.board.register.proposals
    assert made.content.expires_at <= max(in_force.expires_at, time.time() + 366 * 86400)
