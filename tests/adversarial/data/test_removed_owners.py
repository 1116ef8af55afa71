"""A removed owner releases no epoch: not after restores, a new owner of its name, or a failed write."""

from contextlib import contextmanager, suppress

import pytest

from keyquorum_core.changes.delegations import STORE, Delegation, Delegations
from keyquorum_core.changes.owners import Notice
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.data_notice import DataNotice
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.ceremonies import refused
from tests.support.keys import notices as r
from tests.support.keys.notices import FILE, due, erased, notice, said
from tests.support.keys.revoked_notices import members, revoking, s
from tests.support.scenes import restoring
from tests.support.scenes import transitions as t
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.transfers import DocumentReview
from tests.support.scenes.transitions import DAY

__all__ = ["s"]
pytestmark = pytest.mark.slow


def restore(c, name):
    restoring.wreck_and_restore(c, name)
    c.ledger.enter(c.roster_envelope)
    for each in c.ids:
        c.open(each, shown=False)
    t.vouch(c)
    t.approve(node := c.nodes[name], "restore")
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, restoring.all_say(c, name, nonce))
    for _ in range(3):
        t.vouch(c)
        for each in c.nodes.values():
            if t.asked(each, "lost-custodian"):
                t.approve(each, "lost-custodian")
    t.enter_offers(c, *c.ids)
    t.vouch(c)
    assert t.serving(c) == set(c.ids)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("released", [False, True])
@pytest.mark.parametrize("how", ["removed", "replaced"])
def test_removed_owners_release_after_restores(s, how, released):
    c = s.committee
    due(c)
    s.passes(0)
    dora = s.member("aa")
    enter(c, notice(c, dora.identity, "dora", "register", FILE))
    assert all(dependents(n.keystore, "key-1", 1)[0].is_known for n in c.nodes.values())
    enter(c, members(s, {} if how == "removed" else {"owner dora": "bb" * 32}, 90 * DAY))
    s.passes(3 * DAY)
    if released:
        enter(c, notice(c, dora.identity, "dora", "deregister"))
    assert r.keeping(c) == set(c.ids)
    for name in c.ids:
        restore(c, name)
    assert erased(c) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("unknown", ["review", "file withheld"])
@pytest.mark.parametrize("again", ["no", "undecided", "decided"])
def test_removed_key_after_its_name_returns(s, again, unknown):
    c = s.committee
    due(c)
    s.passes(0)
    key = Identity.generate()
    for node in c.nodes.values():
        DocumentReview(node.config).choose("review" if unknown == "review" else "automatic")
    enter(c, members(s, {"owner dora": "aa" * 32}, 90 * DAY))
    enter(c, keep := notice(c, key, "dora", "register", FILE))
    assert t.knowing_decided(c, keep) == set(c.ids)
    for node in c.nodes.values():
        DocumentReview(node.config).choose("automatic")
        node.ledger_documents.update()
    s.admit("dora", "aa" * 32, identity=key)
    assert all(n.control.identity("dora") == key.public for n in c.nodes.values())
    enter(c, members(s, {}, 90 * DAY))
    s.remove("dora")
    s.passes(3 * DAY)
    new = members(s, {"owner dora": "bb" * 32}, 90 * DAY)
    if again == "decided":
        enter(c, new)
        s.admit("dora", "bb" * 32)
    c.ledger.enter(notice(c, key, "dora", "deregister"))
    cosigned = c.ledger.cosigned()
    if again == "undecided":
        c.ledger.enter(new)
    for node in c.nodes.values():
        node.witness.update(c.ledger.update(node.witness.size))
        node.witness.update(c.ledger.update(node.witness.size, cosigned=cosigned))
    assert erased(c) == []


def failing(node, at, monkeypatch):
    """The transaction with this number fails before its commit."""
    real, count = type(node.keystore).transaction, [0]

    @contextmanager
    def transaction(self, **how):
        with real(self, **how):
            yield
            count[0] += 1
            if count[0] == at:
                raise UnavailableError(Reason.STORAGE, "the disk is full")

    monkeypatch.setattr(type(node.keystore), "transaction", transaction)
    return count


@pytest.mark.sampled(1)
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("at", range(1, 7))
def test_failure_at_each_write(s, at, restart, monkeypatch):
    c = s.committee
    due(c)
    s.passes(0)
    dora = s.member("aa")
    enter(c, notice(c, dora.identity, "dora", "register", FILE))
    batch = [said(c, "deregister"), said(c, "register", FILE), said(c, "postpone", until=c.clock.now + DAY)]
    batch += [revoking(c, s.bob.identity), members(s, {}, 90 * DAY), notice(c, dora.identity, "dora", "deregister")]
    enter(c, *batch, names=c.ids[1:])
    count = failing(c.nodes["ch-1"], at, monkeypatch)
    with suppress(UnavailableError):
        show(c, ["ch-1"])
    count[0] = 1000
    if restart:
        c.nodes.pop("ch-1").close()
        c.open("ch-1", shown=False)
    show(c)
    assert t.serving(c) == set(c.ids)
    assert c.nodes["ch-1"].revocations.current().find("owner", s.bob.identity.public.fingerprint)
    assert dependents(c.nodes["ch-1"].keystore) == dependents(c.nodes[c.ids[1]].keystore)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["ledger", "hand"])
def test_removed_team_member(s, how):
    c = s.committee
    due(c)
    s.passes(0)
    dora, owner = s.member("aa").identity, c.owner.identity
    who = {"owner": "alice", "identity": owner.public}
    one = Delegation(
        name="dora",
        fingerprint=dora.public.fingerprint,
        not_after=c.clock.now + 30 * DAY,
        actions=(STORE,),
        nonce="ab" * 16,
    )
    enter(c, owners_change(c, owner, Delegations(**who, delegations=(one,))), said(c, "register", FILE))
    removal = members(s, {}, 90 * DAY)
    if how == "ledger":
        enter(c, removal)
    for node in c.nodes.values():
        if how == "hand":
            node.bulletins.accept(removal)
        refused(Reason.UNKNOWN_OWNER, node.control.person, "dora")
    s.passes(3 * DAY)
    made = DataNotice("demo", "key-1", 1, "alice", c.clock.now * 1000, "deregister", (), 0)
    enter(c, owners_change(c, dora, Notice(**who, notice=made, delegate=Delegate("dora", dora.public)), replaces=""))
    assert erased(c) == []
