"""Promise: a transfer or delegate that only a fork has gives nothing once the fork has ended."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster import team
from keyquorum.cluster.inheritance import is_own
from keyquorum_core.changes.delegations import delegated
from keyquorum_core.changes.transfers import OwnerTransfer, retired
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support.ceremonies import refused
from tests.support.keys.epochs import five
from tests.support.logs.continuations import bring_back
from tests.support.logs.roster_decisions import cut_off, witnessed
from tests.support.scenes.changes import acceptance
from tests.support.scenes.transitions import vouch

__all__ = ["five", "witnessed"]


@pytest.mark.slow
def test_a_custodian_does_not_repeat_a_transfer_that_replaced_keys_have_ended(witnessed, tmp_path_factory):
    c, disk, now = witnessed, tmp_path_factory.mktemp("disk") / "ch-1", int(witnessed.clock())
    removed, heir = Identity.generate(), c.owner
    fork, stolen = cut_off(c, disk)
    transfer = OwnerTransfer("former", removed.public, heir.name, heir.identity.public.fingerprint)
    change = transfer.change(c.roster, now)
    fork.enter(content := sign_bulletin(change, [removed]))
    fork.enter(acceptance(c, heir, content))
    for each in stolen.values():
        fork.enter(Waited(change.digest, each.public.fingerprint).sign(each, c.roster, now))
    vouch(c, ["ch-1"], keys=stolen, log=fork)
    bring_back(c, disk)
    node = c.nodes["ch-1"]
    assert node.changes.has(retired(removed.public.fingerprint))
    refused(Reason.LEDGER_UNWITNESSED, node.vouching.require_credible, transfer)


class Stating:
    """A quorum that states one mark until its fork ends."""

    def __init__(self, mark, means, is_committed):
        self.marks, self.is_committed, self.statements = {mark: means}, is_committed, self

    async def read(self, topics, contents=False):
        return self

    def newest(self, mark):
        return SimpleNamespace(value=self.marks.get(mark, ""), digest=self.marks.get(mark, ""))

    latest = newest

    def committed(self, mark):
        return self.newest(mark if self.is_committed else None)

    def agreed(self, what, value):
        return ()

    def is_left_out(self, topic):
        return False


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_client_remembers_only_a_decided_transfer(is_committed):
    giver, me = Identity.generate().public, SimpleNamespace(name="alice", owner_identity=Identity.generate().public)
    quorum = Stating(retired(giver.fingerprint), f"alice alice {me.owner_identity.fingerprint} owner", is_committed)
    session = SimpleNamespace(changes=lambda _: quorum, unlocked=AsyncMock(return_value=me), inherited=set())
    assert asyncio.run(is_own(session, giver))
    quorum.marks.clear()
    assert asyncio.run(is_own(session, giver)) == is_committed


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_client_remembers_only_a_decided_delegate(monkeypatch, is_committed):
    monkeypatch.setattr(team, "_mark", lambda each: each.delegate)
    known, quorum = team.KnownDelegates(), Stating("bob", "listed", is_committed)
    job = SimpleNamespace(delegate="bob", signer="bob")
    for expected in (True, is_committed):
        asyncio.run(known.learn(quorum, [job], "alice"))
        assert known.is_real(job, "alice") == expected
        quorum.marks.clear()


@pytest.mark.parametrize(("is_committed", "now"), [(False, 99), (True, 100)], ids=["undecided", "expired"])
def test_a_held_result_needs_a_decided_delegation_that_is_in_date(monkeypatch, is_committed, now):
    def check(is_committed, now):
        asyncio.run(team.require_still_delegated(Stating(mark, f"{'ab' * 16}/100", is_committed), job, lambda: now))

    mark = delegated("lab", Identity.generate().public, "cd" * 32)
    monkeypatch.setattr(team, "_mark", lambda _: mark)
    bob = SimpleNamespace(name="bob", identity=Identity.generate().public)
    job = SimpleNamespace(delegate=bob, owner="lab", owner_identity=Identity.generate().public)
    check(True, 99)
    refused(Reason.DELEGATION, check, is_committed, now)
