"""The coordinator enters a former owner's release with the end of a waiting period, or of a list's validity."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.data_notice import slots_file
from keyquorum_custodian.offload import at_once
from tests.support.keys import notices as r
from tests.support.keys.notices import FILE, due, erased, notice
from tests.support.keys.revoked_notices import members, revoking, s
from tests.support.logs.continuations import continue_with
from tests.support.scenes import transitions as t
from tests.support.scenes.changes import ask, enter
from tests.support.scenes.transfers import PERIOD
from tests.support.scenes.transitions import DAY

__all__ = ["s"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("how", ["hand", "lost", "ledger", "removed"])
def test_revoked_key_just_before_its_recovery(s, how, together):
    c, key = s.committee, s.hospital.identity
    due(c)
    enter(c, keep := notice(c, key, "hospital", "register", FILE))
    assert t.knowing_decided(c, keep) == set(c.ids)
    listed = revoking(c, key)
    if how == "hand":
        for node in c.nodes.values():
            at_once(node.revocations.accept(listed))
    elif how == "lost":
        before = list(c.ledger.contents)
        r.undecided(c, listed)
        continue_with(c, before)
    elif how == "ledger":
        enter(c, listed)
    s.passes(10)
    for node in c.nodes.values() if how != "removed" else ():
        with pytest.raises(KeyquorumError, match="revoked"):
            node.revocations.current().require_standing("owner", key.public.fingerprint)
    s.announce(by_operators=True)
    if how == "removed":
        s.remove("hospital")
    s.passes(PERIOD)
    words = s.offers()
    assert words
    release = notice(c, key, "hospital", "deregister")
    for group in [[release, *words]] if together else [[release], words]:
        enter(c, *group)
    assert erased(c) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("together", [False, True])
def test_a_former_heir_cannot_release_the_next_owners_files(s, together):
    c = s.committee
    due(c)
    s.passes(0)
    heir = replace(s.hospital, identity=type(s.hospital.identity).generate())
    s.transfer(heir=heir)
    s.admit("hospital", identity=heir.identity)
    s.announce(giver=heir)
    s.passes(PERIOD)
    words = s.offers()
    assert words
    third = s.admit("hospital")
    enter(c, notice(c, third.identity, "hospital", "register", FILE))
    s.passes(10)
    release = notice(c, heir.identity, "hospital", "deregister")
    for group in [[release, *words]] if together else [[release], words]:
        enter(c, *group)
    assert erased(c) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("known", [False, True])
def test_waiting_release_of_a_revoked_key(s, known, together):
    c, key = s.committee, s.hospital.identity
    slots = (slots_file("hospital", "secrets"),)
    due(c)
    if not known:
        s.remove("hospital")
    enter(c, notice(c, key, "hospital", "register", slots))
    s.admit("hospital", identity=key)
    listed = revoking(c, key)
    for node in c.nodes.values():
        at_once(node.revocations.accept(listed))
    s.passes(10)
    enter(c, notice(c, key, "hospital", "deregister", slots))
    s.passes(PERIOD)
    words = s.offers()
    for group in [[*words, listed]] if together else [words, [listed]]:
        enter(c, *group)
    assert erased(c) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("removed", ["before", "after"])
def test_owner_that_the_ledger_has_removed(s, together, removed):
    c = s.committee
    due(c)
    s.passes(0)
    dora = s.member("aa")
    enter(c, notice(c, dora.identity, "dora", "register", FILE))
    if removed == "before":
        enter(c, s.order("members", {}))
    s.announce(giver=dora, name="dora", by_operators=True)
    if removed == "after":
        enter(c, s.order("members", {}))
    s.passes(PERIOD)
    assert s.asks(dora) != "ok"
    words = s.offers()
    release = notice(c, dora.identity, "dora", "deregister")
    for group in [[release, *words]] if together else [[release], words]:
        enter(c, *group)
    assert erased(c) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("gap", [False, True])
@pytest.mark.parametrize("what", ["release", "removed"])
def test_renewal_of_members_is_delayed(s, what, gap):
    c = s.committee
    due(c)
    s.passes(0)
    dora = s.member("aa")
    assert all(n.control.identity("dora") == dora.identity.public for n in c.nodes.values())
    renewal = members(s, {"owner dora": "aa" * 32}, 90 * DAY)  # signed in time
    if what == "release":
        enter(c, notice(c, dora.identity, "dora", "register", FILE))
    s.passes(9990)
    x = notice(c, dora.identity, "dora", "deregister" if what == "release" else "register", FILE)
    s.passes(15)
    for each in (x, renewal) if gap else (renewal, x):
        enter(c, each)
    d = name_of(x).digest
    stated = ask(c, changes=[d])
    assert len(stated.valid) == 3
    assert all(e.decided and not e.held_back for e in stated.valid.values())
    if what == "removed":
        enter(c, members(s, {}, 90 * DAY))
    c.close()
    c.open_all()
    s.passes(3 * DAY)
    if what == "release":
        assert erased(c) == list(c.ids)
    else:
        for n in c.nodes.values():
            with pytest.raises(KeyquorumError):
                n.control.identity("dora")
        enter(c, notice(c, dora.identity, "dora", "deregister"))
        assert erased(c) == []


def test_a_removed_owner_cannot_release_what_it_has_registered_while_unknown(s):
    c = s.committee
    due(c)
    s.passes(0)
    dora = s.member("aa")
    s.remove("dora")
    enter(c, notice(c, dora.identity, "dora", "register", FILE))
    enter(c, members(s, {}, 90 * DAY))
    s.passes(10)
    enter(c, notice(c, dora.identity, "dora", "deregister"))
    assert erased(c) == []
