"""A date until which an epoch is kept outlasts a continuation, and the member who has set it."""

import pytest

from keyquorum_core.crypto.signing import Identity, merge
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import Revocation
from keyquorum_custodian.trust.review import DocumentReview
from tests.adversarial.custodians import test_notices_read_again as r
from tests.adversarial.custodians.test_notices_read_again import DAY, FILE, Make, enter, name_of, show
from tests.adversarial.notices.test_notices_at_bad_times import notice, revocations
from tests.support.scenes import transitions as t

committee = r.committee


def due(c):
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    c.clock.now += 31 * DAY
    show(c)


def said(c, change, files=(), until=0):
    c.clock.now += 10
    return notice(c, c.owner.identity, "alice", change, files, until=until)


def erased(c):
    if not r.keeping(c):
        enter(c, merge(list(r.by_policy(c).propose().consents.values())))
    return [each for each in c.ids if r.epochs(c, each)[0][1] == "destroyed"]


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
        r.continue_with(c, changes)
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


@pytest.mark.parametrize("together", [False, True])
def test_a_removed_member_cannot_withdraw_its_postponement(committee, tmp_path, together):
    c = committee
    due(c)
    owner, bob = c.owner.identity, r.save_keys(tmp_path, "bob", "owner").identity
    for name in c.ids:
        r.add_owner(c.directory(name) / "owners", (tmp_path / "bob.pub.json").read_bytes())
    who, rights = {"owner": "alice", "identity": owner.public}, {"actions": (r.STORE,), "nonce": "ab" * 16}
    member = r.Delegation(name="bob", fingerprint=bob.public.fingerprint, not_after=c.clock.now + DAY, **rights)
    enter(c, r.owners_change(c, owner, r.Delegations(**who, delegations=(member,))))

    def bobs(until):
        c.clock.now += 10
        made = r.DataNotice("demo", "key-1", 1, "alice", c.clock.now * 1000, "postpone", (), until)
        return r.owners_change(
            c, bob, r.Notice(**who, notice=made, delegate=r.Delegate("bob", bob.public)), replaces=""
        )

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
