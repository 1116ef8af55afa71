"""The coordinator enters a revoked key's release just before the list that it has withheld."""

import pytest

from keyquorum_core.changes.delegations import STORE, Delegation, Delegations
from keyquorum_core.changes.owners import Notice
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.data_notice import DataNotice
from keyquorum_custodian.offload import at_once
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.custodian import save_keys
from tests.support.keys import notices as r
from tests.support.keys.notices import FILE, due, erased, notice, said
from tests.support.keys.revoked_notices import revoking
from tests.support.logs.continuations import continue_with
from tests.support.scenes import transitions as t
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import DAY

pytestmark = pytest.mark.slow


@pytest.fixture(params=[3, 5])
def c(request, tmp_path):
    with open_committee(tmp_path, request.param) as (made, _):
        for node in made.nodes.values():
            DocumentReview(node.config).choose("automatic")
        yield made


def member(c, folder):
    owner, bob = c.owner.identity, save_keys(folder, "bob", "owner").identity
    for name in c.ids:
        add_owner(c.directory(name) / "owners", (folder / "bob.pub.json").read_bytes())
    who = {"owner": "alice", "identity": owner.public}
    one = Delegation(
        name="bob",
        fingerprint=bob.public.fingerprint,
        not_after=c.clock.now + 30 * DAY,
        actions=(STORE,),
        nonce="ab" * 16,
    )
    enter(c, owners_change(c, owner, Delegations(**who, delegations=(one,))))

    def says(change, files=(), until=0):
        c.clock.now += 10
        made = DataNotice("demo", "key-1", 1, "alice", c.clock.now * 1000, change, files, until)
        return owners_change(c, bob, Notice(**who, notice=made, delegate=Delegate("bob", bob.public)), replaces="")

    return bob, says


@pytest.mark.sampled(1)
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
        continue_with(c, before)
    else:
        for node in c.nodes.values():
            at_once(node.revocations.accept(listed))
    c.clock.now += 3 * DAY
    show(c)
    for node in c.nodes.values():
        with pytest.raises(KeyquorumError, match="revoked"):
            node.revocations.current().require_standing("owner", key.public.fingerprint)
    release = says(change)
    for group in [[release, listed]] if how.endswith("together") else [[release], [listed]]:
        enter(c, *group)
    assert erased(c) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("together", [False, True])
def test_revoked_owner_that_registered_while_unknown(c, tmp_path, together):
    due(c)
    key = save_keys(tmp_path, "dora", "owner").identity
    enter(c, notice(c, key, "dora", "register", FILE))
    listed = revoking(c, key)
    for name, node in c.nodes.items():
        add_owner(c.directory(name) / "owners", (tmp_path / "dora.pub.json").read_bytes())
        at_once(node.revocations.accept(listed))
    c.clock.now += 600
    release = notice(c, key, "dora", "deregister")
    for group in [[release, listed]] if together else [[release], [listed]]:
        enter(c, *group)
    assert erased(c) == []
