"""A custodian's view is current only with all decisions up to its decision time."""

from dataclasses import replace

import pytest

from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_custodian.ceremonies.destroy import DestroyParticipant
from keyquorum_custodian.ledger.vouchers import Vouchers
from keyquorum_custodian.ledger.witness import CosignedNote
from tests.support.bed.operator_changes import operators_change
from tests.support.ceremonies import Destroy
from tests.support.logs.continuations import last, withdrawal
from tests.support.logs.releases import lines, made, outcome, release, request_in, revocation, with_witness
from tests.support.policies import ALLOW_ALL
from tests.support.scenes.transitions import DAY, FIVE, add_witness, continue_log, next_roster, serving, vouch

pytestmark = pytest.mark.slow


def erasure(c):
    return [merge(list(Destroy(c, "key-1", 1).approve().propose().consents.values()), "erasure")]


def short_policy(c):
    now, body = int(c.clock()), PolicyBundle.make("custodian", tuple(c.ids), {"a.cedar": ALLOW_ALL}).body()
    change = replace(peek_bulletin(operators_change(c, "policy", body)), expires_at=now + 2 * DAY)
    return [sign_bulletin(change, [c.operator.identity])]


def revoked(c):
    return [revocation(c)]


def revoked_then_malformed(c):
    first = peek_bulletin(change := revocation(c))
    return [
        change,
        sign_bulletin(replace(first, version=2, replaces=first.digest, body={"x": 1}), [c.operator.identity]),
    ]


class Scene:
    """The others decide a change. The victim is cut off for 20 days."""

    def __init__(self, folder, how, what):
        c = self.c = made(folder, FIVE, {"at_least": 3}) if how == "five" else with_witness(folder)
        self.victim, *others = c.ids
        self.honest, self.corrupt = others[: len(others) // 2], others[len(others) // 2 :]
        changes = what(c)
        self.old = c.ledger.size
        for change in changes:
            c.ledger.enter(change)
            vouch(c, others, ["w1"] * (how == "witness"))
            told = outcome(c, change)
            assert told.outcome == "decided"
        c.clock.now += 20 * DAY
        assert c.clock.now >= told.everywhere_by + 19 * DAY
        assert not serving(c, [self.victim])

    def catch_up(self, size):
        """The honest ones cosign the whole log with their own code, the corrupt ones its first ``size`` leaves."""
        c, log = self.c, self.c.ledger
        whole = log.checkpoint().with_signatures(*(line for each in self.honest for line in lines(c, each, log)))
        part = log.cosigned(size, by=self.corrupt)
        vouched = CosignedNote(whole.encode(), ()), CosignedNote(part.encode(), log.consistency(size))
        witness = c.nodes[self.victim].witness
        witness.update(replace(log.update(witness.size), vouched=vouched))

    def attempt(self, by):
        c, log = self.c, self.c.ledger
        node, request = c.nodes[self.victim], request_in(c, log)
        node.ledger_documents.update(), node.reader.settle()  # the timer
        signed = log.cosigned(by=by).with_signatures(*lines(c, self.victim, log))
        return release(c, self.victim, request, log, signed)


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("how", "what", "attack", "expected"),
    [
        ("five", erasure, True, Reason.LEDGER_UNWITNESSED),
        ("witness", erasure, True, Reason.LEDGER_UNWITNESSED),
        ("five", erasure, False, Reason.KEY_STATE),
        ("witness", short_policy, True, Reason.LEDGER_UNWITNESSED),
        ("witness", short_policy, False, Reason.EXPIRED),
        ("witness", revoked_then_malformed, True, Reason.REVOKED),
        ("witness", revoked_then_malformed, False, Reason.REVOKED),
        ("witness", revoked, True, Reason.REVOKED),
    ],
)
def test_cosignatures_of_different_sizes(tmp_path, how, what, attack, expected):
    s = Scene(tmp_path, how, what)
    s.catch_up(s.old if attack else s.c.ledger.size)
    assert s.attempt(s.honest) is expected
    if attack:
        with pytest.raises(KeyquorumError, match=f"change that is not committed.*none from {min(s.corrupt)}"):
            s.c.nodes[s.victim].reader.require_current(s.c.clock.now)
    vouch(s.c)
    assert serving(s.c) == set(s.c.ids)
    s.c.close()


class Crash(BaseException):
    pass


def test_crash_between_the_decision_time_and_the_decided_size(tmp_path, monkeypatch):
    s, advance = Scene(tmp_path, "five", erasure), Vouchers.advance

    def dying(self, at):
        advance(self, at)
        if self._me == s.victim and at >= int(s.c.clock()):
            raise Crash

    with monkeypatch.context() as patch:
        patch.setattr(Vouchers, "advance", dying)
        with pytest.raises(Crash):
            s.catch_up(s.c.ledger.size)
    s.c.close()
    s.c.open(s.victim, shown=False)
    assert s.attempt(s.corrupt) is Reason.KEY_STATE
    s.c.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("continued", [True, False])
def test_crash_before_the_erasure_and_then_a_continuation(tmp_path, monkeypatch, continued):
    s = Scene(tmp_path, "five", erasure)

    def dying(*_):
        raise Crash

    with monkeypatch.context() as patch:
        patch.setattr(DestroyParticipant, "carry_out", dying)
        with pytest.raises(Crash):
            s.catch_up(s.c.ledger.size)
    if continued:
        continue_log(s.c, last(s.c.ledger), list(s.c.ledger.contents))
    else:
        s.c.close()
        s.c.open(s.victim, shown=False)
    assert s.attempt(s.corrupt) == (Reason.LEDGER_UNWITNESSED if continued else Reason.KEY_STATE)
    s.c.close()


def test_the_coordinator_alone_with_two_of_three_witnesses(tmp_path):
    c, names = made(tmp_path), ["w1", "w2", "w3"]
    next_roster(c, witnesses=tuple(add_witness(c, each) for each in names))
    assert c.roster.log_trust().needed == 2
    vouch(c, keys=names)
    (victim, *others), log, (change,) = c.ids, c.ledger, erasure(c)
    old = log.size
    log.enter(change)
    vouch(c, others, names[:2])
    assert outcome(c, change).outcome == "decided"
    c.clock.now += 20 * DAY
    # w3 was never shown more than the old tree.
    notes = (
        CosignedNote(log.cosigned(n, by=[w]).encode(), log.consistency(n)) for n, w in ((log.size, "w1"), (old, "w3"))
    )
    witness = c.nodes[victim].witness
    witness.update(replace(log.update(witness.size), vouched=tuple(notes)))
    request = request_in(c, log)
    signed = log.checkpoint().with_signatures(*lines(c, victim, log), *lines(c, others[0], log))
    assert release(c, victim, request, log, signed) is Reason.LEDGER_UNWITNESSED
    c.close()


def attempt(c, victim, corrupt, log):
    """A release that only the victim and the corrupt custodians have cosigned."""
    request = request_in(c, log)
    try:
        cosigned = log.cosigned(by=corrupt).with_signatures(*lines(c, victim, log))
    except KeyquorumError as error:
        return error.reason
    return release(c, victim, request, log, cosigned)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("how", ["five", "witness"])
def test_an_erased_epoch_is_not_served_weeks_later(tmp_path, how, restart):
    c = made(tmp_path, FIVE, {"at_least": 3}) if how == "five" else with_witness(tmp_path)
    victim, *others = c.ids
    corrupt, keys, log = others[len(others) // 2 :], ["w1"] * (how == "witness"), c.ledger
    erasure = merge(list(Destroy(c, "key-1", 1).approve().propose().consents.values()), "erasure")
    log.enter(erasure)
    vouch(c, others, keys)
    told = outcome(c, erasure)
    assert told.outcome == "decided"
    assert {c.nodes[each].keystore.epoch("key-1", 1).state for each in others} == {"destroyed"}
    c.clock.now += 20 * DAY
    # The victim gets the checkpoint and today's cosignatures, but no leaves.
    signed = log.cosigned(by=keys).with_signatures(*(line for each in others for line in lines(c, each, log)))
    node = c.nodes[victim]
    node.witness.update(replace(log.update(node.witness.size), tail=None, vouched=(CosignedNote(signed.encode(), ()),)))
    node.reader.settle()  # the timer
    assert not serving(c, [victim])
    if restart:
        c.close()
        node = c.open(victim, shown=False)
    found = []
    for _ in range(2):
        c.clock.now += 11 * 3600
        node.reader.settle()
        found.append(attempt(c, victim, corrupt, log))
    c.close()
    assert found == [Reason.LEDGER_UNWITNESSED if restart else Reason.KEY_STATE] * 2


def test_a_witness_that_is_always_one_change_behind(tmp_path):
    c = with_witness(tmp_path)
    up = c.ids[:2]
    for i in range(10):
        c.clock.now += 4 * 3600
        signed = c.ledger.cosigned(by=["w1"])
        c.ledger.enter(withdrawal(c, ends=(f"{i:032x}",)))
        for n in up:
            show(c, n, [signed])
        assert serving(c, up) == set(up)
    c.close()


def show(c, name, notes, **how):
    log, w = c.ledger, c.nodes[name].witness
    vouched = tuple(CosignedNote(n.encode(), log.consistency(n.checkpoint.size)) for n in notes)
    w.update(replace(log.update(w.size), vouched=vouched, **how))
