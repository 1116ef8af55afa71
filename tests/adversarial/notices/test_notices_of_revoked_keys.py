"""The coordinator enters a revoked key's release just before the list that it has withheld."""

import pytest

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import Revocation
from keyquorum_custodian.offload import at_once
from keyquorum_custodian.trust.review import DocumentReview
from tests.adversarial.custodians import test_notices_read_again as r
from tests.adversarial.custodians.test_notices_read_again import DAY, FILE, enter, show
from tests.adversarial.notices.test_notices_at_bad_times import notice
from tests.adversarial.notices.test_postponements import due, erased, said
from tests.adversarial.promises import test_epochs_in_the_ledger as base
from tests.support.scenes import transitions as t


@pytest.fixture(params=[3, 5])
def c(request, tmp_path):
    for made in base.upgraded(tmp_path, request.param):
        for node in made.nodes.values():
            DocumentReview(node.config).choose("automatic")
        yield made


def revoking(c, key):
    now = int(c.clock())
    body = {"revoked": [Revocation("owner", key.public.fingerprint, "stolen", now).as_json()], "lifted": []}
    made = Bulletin(c.cluster, "revocations", 1, now, now + 90 * DAY, body, cluster_id=c.roster.cluster_id)
    return sign_bulletin(made, [c.operator.identity])


def member(c, folder):
    owner, bob = c.owner.identity, r.save_keys(folder, "bob", "owner").identity
    for name in c.ids:
        r.add_owner(c.directory(name) / "owners", (folder / "bob.pub.json").read_bytes())
    who = {"owner": "alice", "identity": owner.public}
    one = r.Delegation(
        name="bob",
        fingerprint=bob.public.fingerprint,
        not_after=c.clock.now + 30 * DAY,
        actions=(r.STORE,),
        nonce="ab" * 16,
    )
    enter(c, r.owners_change(c, owner, r.Delegations(**who, delegations=(one,))))

    def says(change, files=(), until=0):
        c.clock.now += 10
        made = r.DataNotice("demo", "key-1", 1, "alice", c.clock.now * 1000, change, files, until)
        return r.owners_change(
            c, bob, r.Notice(**who, notice=made, delegate=r.Delegate("bob", bob.public)), replaces=""
        )

    return bob, says


@pytest.mark.parametrize("how", ["hand-apart", "hand-together", "lost-together"])
@pytest.mark.parametrize(("who", "change"), [("member", "deregister"), ("member", "postpone"), ("owner", "deregister")])
def test_revoked_key_releases_nothing(c, tmp_path, who, change, how):
    due(c)
    key, says = member(c, tmp_path) if who == "member" else (c.owner.identity, lambda *a: said(c, *a))
    keep = said(c, "register", FILE) if change == "deregister" else said(c, "postpone", until=c.clock.now + 99 * DAY)
    enter(c, keep)
    assert t.knowing_decided(c, keep) == set(c.ids)
    listed = revoking(c, key)
    if how.startswith("lost"):
        before = list(c.ledger.contents)
        r.undecided(c, listed)
        r.continue_with(c, before)
    else:
        for node in c.nodes.values():
            at_once(node.withdrawn.accept(listed))
    c.clock.now += 3 * DAY
    show(c)
    for node in c.nodes.values():
        with pytest.raises(KeyquorumError, match="revoked"):
            node.withdrawn.current().require_standing("owner", key.public.fingerprint)
    release = says(change)
    for group in [[release, listed]] if how.endswith("together") else [[release], [listed]]:
        enter(c, *group)
    assert erased(c) == []


@pytest.mark.parametrize("together", [False, True])
def test_revoked_owner_that_registered_while_unknown(c, tmp_path, together):
    due(c)
    key = r.save_keys(tmp_path, "dora", "owner").identity
    enter(c, notice(c, key, "dora", "register", FILE))
    listed = revoking(c, key)
    for name, node in c.nodes.items():
        r.add_owner(c.directory(name) / "owners", (tmp_path / "dora.pub.json").read_bytes())
        at_once(node.withdrawn.accept(listed))
    c.clock.now += 600
    release = notice(c, key, "dora", "deregister")
    for group in [[release, listed]] if together else [[release], [listed]]:
        enter(c, *group)
    assert erased(c) == []
