"""The coordinator hides a list that revokes an owner again. So the operators' next lists carry an earlier lift."""

import time

import pytest

from keyquorum.admin.documents.bulletins import cosign
from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.revocations.lists import successor
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import Revocation, Revocations
from tests.support.boards.founded import DAY, founded, key_of, scene
from tests.support.boards.old_lifts import THIEF, Lists
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def test_an_earlier_lift_does_not_end_a_revocation_that_the_ledger_lacks(scene):
    lists = Lists(scene)
    lists.require_that_only_a_new_lift_counts(lists.lift_and_revoke_in_secret())


@pytest.mark.quick
def test_entries_about_one_subject_keep_their_order_if_a_clock_is_behind():
    made, dates = None, []
    for lift, now in ((False, 900), (True, 800), (False, 700)):
        entry = Revocation("owner", THIEF, "a reason", now)
        made, _ = successor(made, "demo", entry, lift=lift, now=now, expires_at=DAY, signers=())
        found = Revocations.read(made)
        dates.append((found.lifted if lift else found.revoked)[entry.name].at)
    assert dates == [900, 900, 901]


@pytest.mark.parametrize("member", ["lifted", "revoked"])
def test_no_operator_cosigns_an_entry_that_is_dated_in_the_future(scene, member):
    now, per = int(time.time()), key_of(scene, "per")
    body = {"revoked": [], "lifted": [], member: [Revocation("owner", THIEF, "a reason", now + 99 * DAY).as_json()]}
    made = Bulletin("demo", "revocations", 1, now, now + DAY, body, cluster_id=scene.board.register.roster.cluster_id)
    envelope = sign_bulletin(made, [per])
    scene.board.post(envelope)
    assert THIEF in refused(Reason.NOT_YET_VALID, scene.inbox("quinn").sign, made.digest).actual
    refused(Reason.NOT_YET_VALID, cosign, envelope, [key_of(scene, "quinn")])
    # If an earlier release has signed such a list, it does not block the next one.
    entry = Revocation("owner", "b" * 64, "a reason", now)
    _, following = successor(made, "demo", entry, lift=False, now=now, expires_at=now + DAY, signers=[per])
    assert getattr(Revocations.read(cosign(following, [key_of(scene, "quinn")])[0]), member)["owner", THIEF].at == now


def following(previous, subject, now, *, lift=False, signers=(), cluster_id=""):
    entry, lineage = Revocation("owner", subject, "a reason", now), Lineage(cluster_id, previous)
    ends = int(time.time()) + DAY
    return successor(previous, "demo", entry, lift=lift, now=now, expires_at=ends, signers=signers, lineage=lineage)


@pytest.mark.parametrize(
    ("lift_at", "clock"), [(99 * DAY, -DAY), (-2 * DAY, -3 * DAY)], ids=["a future lift", "a clock that is behind"]
)
def test_a_corrected_date_does_not_let_an_earlier_lift_end_a_revocation(scene, lift_at, clock):
    now, cluster_id = int(time.time()), scene.board.register.roster.cluster_id
    signed = {"signers": [key_of(scene, "olga"), key_of(scene, "per")], "cluster_id": cluster_id}
    body = {"revoked": [], "lifted": [Revocation("owner", THIEF, "a reason", now + lift_at).as_json()]}
    lifted = Bulletin("demo", "revocations", 1, now - 2 * DAY, now + DAY, body, cluster_id=cluster_id)
    scene.enter(sign_bulletin(lifted, signed["signers"]))
    with scene.custodian("ch-1") as node:  # the coordinator refuses this list
        node.bulletins.accept(following(lifted, THIEF, now + clock, **signed)[1])
    last = lifted
    for subject in ("b" * 64, "c" * 64):
        last, envelope = following(last, subject, now, **signed)
        scene.enter(envelope)
    with scene.custodian("ch-1") as node:
        assert {subject for _, subject in node.revocations.current().revoked} == {THIEF, "b" * 64, "c" * 64}


@pytest.mark.quick
def test_a_revocation_that_is_dated_in_the_future_can_be_repeated_and_then_lifted():
    now = int(time.time())
    body = {"revoked": [Revocation("owner", THIEF, "a reason", now + 99 * DAY).as_json()], "lifted": []}
    ahead = Bulletin("demo", "revocations", 1, now, now + DAY, body)
    assert "again" in refused(Reason.ROLLBACK, lambda: following(ahead, THIEF, now, lift=True)).next_step
    again, _ = following(ahead, THIEF, now)
    refused(Reason.EXISTS, following, again, THIEF, now)
    assert Revocations.read(following(again, THIEF, now, lift=True)[0]).lifted["owner", THIEF].at == now
