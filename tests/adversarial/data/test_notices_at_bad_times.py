"""Changes that enter while the list of revocations has expired, or just before the ledger is lost."""

import json

import pytest

from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes.owners import DataSetValue, Withdrawal
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.ceremonies import Destroy, Make
from tests.support.keys import epochs as base
from tests.support.keys.epochs import committee
from tests.support.keys.notices import notice, revocations
from tests.support.scenes import transitions as t
from tests.support.scenes.changes import ask, enter, owners_change, show

__all__ = ["committee"]
pytestmark = pytest.mark.slow

DAY = 86400


def test_the_admin_sees_a_lost_revocation_behind_decoys(committee):
    c, key = committee, Identity.generate()
    kept = list(c.ledger.contents)
    t.withhold_decisions(c)
    decoys = [DataSetValue(owner="x", identity=key.public, name=f"scratch-{n}", digest="a" * 64) for n in range(20)]
    enter(c, *(owners_change(c, key, each) for each in decoys), revocations(c, 1, DAY))
    t.continue_log(c, c.ledger.checkpoint().checkpoint, kept)
    t.vouch(c)
    (request,) = t.asked(c.nodes["ch-1"], "continuation")
    assert "change of revocations" in str(request)


def expired_list(c):
    for node in c.nodes.values():
        DocumentReview(node.config).choose("automatic")
    enter(c, first := revocations(c, 1, 100))
    c.clock.now += 200
    return first


@pytest.mark.sampled(1)
@pytest.mark.parametrize("expired", [False, True])
def test_a_decided_deregistration_counts(committee, expired):
    c, key = committee, committee.owner.identity
    enter(c, notice(c, key, "alice", "register", ["a" * 64]))
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    renewal = revocations(c, 2, 90 * DAY, expired_list(c))
    release = notice(c, key, "alice", "deregister", ["a" * 64])
    for each in (release, renewal) if expired else (renewal, release):
        enter(c, each)
    assert t.knowing_decided(c, release) == set(c.ids)
    assert not ask(c, changes=[name_of(release).digest]).valid["ch-1"].held_back
    c.close()
    c.clock.now += 31 * DAY
    c.open_all()
    show(c)
    Destroy(c, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one("ch-1")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", ["register", "postpone"])
def test_another_owner_cannot_release_my_epoch(committee, change):
    c, alice, mallory = committee, committee.owner.identity, Identity.generate()
    name = f"alice-{alice.public.fingerprint[:16]}"
    body = Withdrawal(owner=name, identity=mallory.public).body()
    card = json.loads((c.folder / "owner.json").read_bytes()) | {"name": name, "identity": body["identity"]}
    card |= {"fingerprint": mallory.public.fingerprint} if "fingerprint" in card else {}
    for each in c.ids:
        (c.directory(each) / "owners" / f"{name}.json").write_text(json.dumps(card))
    c.close()
    c.open_all()
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    renewal = revocations(c, 2, 90 * DAY, expired_list(c))
    what = {"files": ["a" * 64]} if change == "register" else {"until": int(c.clock()) + 300 * DAY}
    keep = notice(c, alice, "alice", change, **what)
    for each in (keep, renewal):
        enter(c, each)
    stated = ask(c, changes=[name_of(keep).digest]).valid
    assert len(stated) == 3
    assert all(each.decided and not each.held_back for each in stated.values())
    c.clock.now += 31 * DAY
    show(c)
    enter(c, notice(c, mallory, name, "deregister" if change == "register" else "postpone"))
    with pytest.raises(KeyquorumError, match="owners still depend"):
        base.by_policy(c).propose()
    assert [base.epochs(c, each)[0] for each in c.ids] == [(1, "retired")] * 3
