"""Promise: what custodians' keys have signed only in a fork gives no right, and is not reported as final."""

import asyncio
from types import SimpleNamespace

import pytest

from keyquorum.admin.keys import outcomes
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import DEREGISTER
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.ceremonies import Make, refused
from tests.support.keys.epochs import committee, five, notice
from tests.support.logs.continuations import bring_back
from tests.support.logs.roster_decisions import cut_off, witnessed
from tests.support.renewing import NEXT, copied, open_copy, prepared
from tests.support.scenes.changes import acceptance, ask, enter
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import enter_offers, knowing_decided, next_roster, vouch

__all__ = ["committee", "five", "witnessed"]
pytestmark = pytest.mark.slow


def announce(c, giver, name, heir):
    """Enter a transfer and its acceptance. Returns the transfer's digest."""
    change = OwnerTransfer(name, giver.public, heir.name, heir.identity.public.fingerprint).change(
        c.roster, int(c.clock())
    )
    enter(c, content := sign_bulletin(change, [giver]), acceptance(c, heir, content))
    return change.digest


def say_waited(c, log, digest, keys):
    for each in keys:
        log.enter(Waited(digest, each.public.fingerprint).sign(each, c.roster, int(c.clock())))


def test_a_second_fork_adds_no_word_to_a_kept_transfer(witnessed, tmp_path_factory):
    c, witnesses = witnessed, witnessed.roster.independent
    digest = announce(c, Identity.generate(), "former", c.owner)
    for signers in (c.ids[2:], c.ids[-1:]):
        fork, stolen = cut_off(c, disk := tmp_path_factory.mktemp("disk") / "ch-1")
        say_waited(c, fork, digest, map(stolen.get, signers))
        vouch(c, ["ch-1"], keys=c.ids[2:4], log=fork)
        c.nodes["ch-1"].waiting.offers()
        bring_back(c, disk)
        next_roster(c, witnesses=witnesses)
        vouch(c, keys=["w1"])
        for node in c.nodes.values():
            enter(c, *(x for f in node.changes.offers for x in f() if name_of(x).topic.kind == "decided"))
    c.clock.now += 8 * 86400
    vouch(c, keys=["w1"])
    assert len(c.nodes["ch-1"].waiting.offers()) == 0


@pytest.mark.parametrize("is_committed", [False, True])
def test_only_a_decided_outcome_is_too_late_to_cancel(committee, monkeypatch, is_committed):
    async def read(topics):
        return SimpleNamespace(statements=ask(c, topics, names=names))

    async def withhold(content, restricts):
        digest = name_of(content).digest
        return ask(c, changes=[digest], names=names).confirmation(digest, restricts=restricts)

    c, names = committee, committee.ids if is_committed else committee.ids[:2]
    make = Make.rotate(c, "key-1").confirm()
    enter(c, make.certificate, names=names, cosigners=names)
    monkeypatch.setattr(outcomes, "ClusterChanges", lambda *_: SimpleNamespace(read=read, enter=withhold))
    ledger = outcomes.Outcomes(None, SimpleNamespace(roster=c.roster))
    cancelling = ledger.cancel(make.plan.ceremony_id, c.operator.identity, int(c.clock()))
    refused(Reason.STATE if is_committed else Reason.LEDGER_UNWITNESSED, asyncio.run, cancelling)


def test_a_false_transfer_releases_no_files_at_a_new_custodian(witnessed, tmp_path_factory):
    c, stranger, old = witnessed, Identity.generate(), witnessed.ids
    enter(c, notice(c), notice(c, DEREGISTER, stranger))
    heir, accomplice = (SimpleNamespace(name="alice", identity=Identity.generate()) for _ in range(2))
    say_waited(c, c.ledger, announce(c, c.owner.identity, "alice", heir), [c.nodes[name].identity for name in old[:3]])
    digest = announce(c, stranger, "alice", accomplice)
    next_roster(c, add=("se-1", "SE"), witnesses=c.roster.independent)
    vouch(c, old, keys=["w1"])
    disk = copied(c, "se-1", tmp_path_factory.mktemp("disk") / "se-1")
    fork, cosigned = c.ledger.fork(c.ledger.size), c.ledger.cosigned(by=[*old, "w1"])
    say_waited(c, fork, digest, [c.nodes[name].identity for name in old[2:]])
    card = prepared(c, old[-1]).card.custodian
    c.close()
    enrol(c, card, NEXT)
    for log in (c.ledger, fork):  # the undecided roster holds the decision time at 0
        log.enter(c.roster_envelope)
    for name in old:
        c.open(name, shown=False)
    enter_offers(c, old[-1])
    vouch(c, keys=["w1"])
    assert knowing_decided(c, c.roster_envelope) == set(old)
    node = c.nodes["se-1"] = open_copy(c, disk)
    node.witness.update(fork.update(0, cosigned=cosigned))
    assert node.changes.committed_size == cosigned.checkpoint.size
    assert [each.files for each in dependents(node.keystore, "key-1")] == [1]


def test_a_kept_transfer_that_contradicts_the_log_stops_no_notices(witnessed, tmp_path_factory):
    c, stranger, member = witnessed, Identity.generate(), Identity.generate()
    digest = announce(c, stranger, "former", SimpleNamespace(name="alias", identity=member))
    fork, stolen = cut_off(c, disk := tmp_path_factory.mktemp("disk") / "ch-1")
    say_waited(c, fork, digest, stolen.values())
    vouch(c, ["ch-1"], keys=c.ids[2:4], log=fork)
    bring_back(c, disk)
    say_waited(c, c.ledger, announce(c, member, "member", c.owner), [c.nodes[name].identity for name in c.ids[2:]])
    enter(c, notice(c, DEREGISTER, stranger), notice(c))
    assert c.nodes["ch-1"].changes.keys_followed == c.ledger.size
