"""A date until which an epoch is kept outlasts a continuation, and the member who has set it."""

import pytest

from keyquorum_core.changes.delegations import STORE, Delegation, Delegations
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.job.data_notice import DataNotice
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import Revocation
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.custodian import save_keys
from tests.support.keys import notices as r
from tests.support.keys.notices import FILE, committee, due, erased, notice, revocations, said
from tests.support.logs.continuations import continue_with
from tests.support.scenes import transitions as t
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.transitions import DAY

__all__ = ["committee"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lost", [False, True])
@pytest.mark.parametrize("days", [50, 100, 150, None])
def test_withheld_release_after_a_repeated_notice(committee, days, lost):
    c = committee
    due(c)
    now = c.clock.now
    enter(c, said(c, "postpone", until=now + 100 * DAY) if days else said(c, "register", FILE))
    withheld = said(c, "postpone") if days else said(c, "deregister", FILE)
    last = said(c, "postpone", until=now + days * DAY) if days else said(c, "register", FILE)
    changes = list(c.ledger.contents)
    if lost:
        r.undecided(c, last)
        continue_with(c, changes)
    else:
        enter(c, last)
    enter(c, withheld)
    assert erased(c) == []
    enter(c, said(c, "postpone") if days else said(c, "deregister", FILE))
    assert not r.keeping(c)


def revoked_and_its_lift(c, key):
    for node in c.nodes.values():
        DocumentReview(node.config).choose("automatic")
    made = None
    for version, member in ((1, "revoked"), (2, "lifted")):
        if made:
            enter(c, made)
        c.clock.now += 10
        now = int(c.clock())
        body = {
            "revoked": [],
            "lifted": [],
            member: [Revocation("owner", key.public.fingerprint, "why", now).as_json()],
        }
        more = {"cluster_id": c.roster.cluster_id, "replaces": name_of(made).digest if made else ""}
        made = Bulletin(c.cluster, "revocations", version, now, now + 90 * DAY, body, **more)
        made = sign_bulletin(made, [c.operator.identity])
    return made


def deliver(c, together, *contents):
    for group in [contents] if together else [[each] for each in contents]:
        enter(c, *group)
    assert t.knowing_decided(c, contents[-1]) == set(c.ids)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("together", [False, True])
def test_a_removed_member_cannot_withdraw_its_postponement(committee, tmp_path, together):
    c = committee
    due(c)
    owner, bob = c.owner.identity, save_keys(tmp_path, "bob", "owner").identity
    for name in c.ids:
        add_owner(c.directory(name) / "owners", (tmp_path / "bob.pub.json").read_bytes())
    who, rights = {"owner": "alice", "identity": owner.public}, {"actions": (STORE,), "nonce": "ab" * 16}
    member = Delegation(name="bob", fingerprint=bob.public.fingerprint, not_after=c.clock.now + DAY, **rights)
    enter(c, owners_change(c, owner, Delegations(**who, delegations=(member,))))

    def bobs(until):
        c.clock.now += 10
        made = DataNotice("demo", "key-1", 1, "alice", c.clock.now * 1000, "postpone", (), until)
        return owners_change(c, bob, Notice(**who, notice=made, delegate=Delegate("bob", bob.public)), replaces="")

    deliver(c, together, revoked_and_its_lift(c, bob), bobs(c.clock.now + 100 * DAY))
    assert r.keeping(c) == set(c.ids)
    c.close()
    for name in c.ids:
        (path,) = (c.directory(name) / "owners").glob("bob*")
        path.unlink()
    c.open_all()
    enter(c, bobs(0))
    assert erased(c) == []
    enter(c, said(c, "postpone"))
    assert not r.keeping(c)


def test_notices_as_decoys(committee):
    c, key = committee, Identity.generate()
    kept = list(c.ledger.contents)
    t.withhold_decisions(c)
    enter(c, *(notice(c, key, "x", "register", [f"{n:064x}"]) for n in range(20)), revocations(c, 1, DAY))
    t.continue_log(c, c.ledger.checkpoint().checkpoint, kept)
    t.vouch(c)
    (request,) = t.asked(c.nodes["ch-1"], "continuation")
    assert "change of revocations" in str(request)
