"""Tests real custodians against a coordinator that holds the ledger's keys and lies about the log (guarantee G3).

Each attack is a class that turns an honest request into a malicious one. No custodian ever gives a share for a leaf
that is missing from the log that they all see.
"""

from __future__ import annotations

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job import manifest
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_custodian.decide.release.request import NOWHERE, Inclusion
from keyquorum_custodian.ledger.witness import CheckpointUpdate
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.release.gate import ReleaseRequest
from tests.support.bed.clock import Clock
from tests.support.bed.committee import committee_with_key
from tests.support.custodian import Committee
from tests.support.ledger import MemoryLog
from tests.support.scenes.releases_made import release_count


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def committee(tmp_path: Path, clock: Clock) -> Iterator[Committee]:
    built = committee_with_key(tmp_path, clock=clock)
    built.owner_request()  # an honest release before, so that everybody has seen something of the log
    yield built
    built.close()


def unlogged(committee: Committee) -> ReleaseRequest:
    """Return a request whose leaf is in no log."""
    envelope = manifest.sign_manifest(committee.manifest(), committee.owner.identity)
    return ReleaseRequest(envelope, b"", committee.leaf(envelope, b"").to_bytes())


def answers(committee: Committee, request: ReleaseRequest, only: str = "") -> dict[str, Reason | None]:
    """Return the answer of each custodian, or of one: None for a share, or else the reason.

    Only the ledger check may refuse.
    """
    out: dict[str, Reason | None] = {}
    for name, node in committee.nodes.items():
        if only in ("", name):
            out[name] = answer(node, request)
    return out


def answer(node: CustodianNode, request: ReleaseRequest) -> Reason | None:
    before = release_count(node.keystore)
    refusal: KeyquorumError | None = None
    try:
        node.gate.release(request)
    except KeyquorumError as error:
        refusal = error
    assert release_count(node.keystore) == before + (refusal is None)
    assert refusal is None or refusal.details["check"] == "ledger"
    return None if refusal is None else refusal.reason


class Attack(ABC):
    """An attack on an unlogged request. ``refusal`` is every custodian's answer to the result of :meth:`send`."""

    refusal: Reason
    halts = False

    def __init__(self, committee: Committee) -> None:
        self.committee = committee
        self.log = committee.ledger

    @abstractmethod
    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        """Return the request that the attacker sends to every custodian."""


class HidesTheLog(Attack):
    """Sends no proof at all."""

    refusal = Reason.LEDGER_PROOF

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        return dataclasses.replace(request, inclusion=NOWHERE)


class SwapsInclusionProofs(Attack):
    """Sends the proof of another leaf that the log does show."""

    refusal = Reason.LEDGER_PROOF

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        return dataclasses.replace(request, inclusion=self.log.inclusion(0))


class ReplaysAnOldCheckpoint(Attack):
    """Shows the leaf in a branch that ends before what the custodians saw last."""

    refusal = Reason.LEDGER_CONFLICT

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        seen = self.log.size
        self.log.fill(9)
        self.log.bring(*(node.witness for node in self.committee.nodes.values()))
        past = self.log.fork(seen + 2)
        inclusion = past.append(request.leaf)
        return dataclasses.replace(request, inclusion=inclusion, update=past.update(seen))


class InflatesTheSize(Attack):
    """Names a tree for which no checkpoint was shown, with a proof that would fit that tree."""

    refusal = Reason.LEDGER_CONFLICT

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        twin = self.log.fork(self.log.size)
        inclusion = twin.append(request.leaf)
        return dataclasses.replace(request, inclusion=inclusion)


class SignsALargerTreeThatDoesNotExtend(Attack):
    """Signs a history that lacks leaves the custodians saw, with the log's real keys and the best possible proof."""

    refusal = Reason.LEDGER_PROOF

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        size = self.log.size
        other = self.log.fork(0)
        other.fill(size + 3)
        inclusion = other.append(request.leaf)
        return dataclasses.replace(request, inclusion=inclusion, update=other.update(size))


class ForksAtTheSameSize(Attack):
    """Signs another history of the very size that custodians are at."""

    refusal = Reason.LEDGER_FORK
    halts = True

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        other = MemoryLog(self.log.signer, self.log.clock, self.log.witnesses)
        other.fill(self.log.size - 1)
        inclusion = other.append(request.leaf)
        return dataclasses.replace(request, inclusion=inclusion, update=other.update(0))


class UsesAnotherLogsKey(Attack):
    """Runs a log of its own under the same name, which shows the leaf."""

    refusal = Reason.SIGNATURE_MISSING

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        own = MemoryLog(LogSigner.generate(self.log.signer.origin), self.log.clock, self.log.witnesses)
        inclusion = own.append(request.leaf)
        return dataclasses.replace(request, inclusion=inclusion, update=own.update(0))


class NamesAnotherLog(Attack):
    """The same, under another name."""

    refusal = Reason.LEDGER_ORIGIN

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        own = MemoryLog(LogSigner.generate("elsewhere/ledger"), self.log.clock, self.log.witnesses)
        inclusion = own.append(request.leaf)
        return dataclasses.replace(request, inclusion=inclusion, update=own.update(0))


class CosignsItself(Attack):
    """Forks, and vouches for the fork with keys of its own under the custodians' names."""

    refusal = Reason.LEDGER_PROOF

    def send(self, request: ReleaseRequest) -> ReleaseRequest:
        size = self.log.size
        other = self.log.fork(0)
        other.fill(size + 3)
        inclusion = other.append(request.leaf)
        return dataclasses.replace(request, inclusion=inclusion, update=other.update(size, cosigned=other.checkpoint()))


ATTACKS = (
    HidesTheLog,
    SwapsInclusionProofs,
    ReplaysAnOldCheckpoint,
    InflatesTheSize,
    SignsALargerTreeThatDoesNotExtend,
    ForksAtTheSameSize,
    UsesAnotherLogsKey,
    NamesAnotherLog,
    CosignsItself,
)


@pytest.mark.slow
@pytest.mark.parametrize("attack", ATTACKS)
def test_g3_no_key_is_released_that_the_ledger_does_not_show(committee: Committee, attack: type[Attack]) -> None:
    """G3: a share is released only against an inclusion proof in a checkpoint that extends what this custodian saw."""
    liar = attack(committee)
    sent = liar.send(unlogged(committee))
    assert set(answers(committee, sent).values()) == {liar.refusal}
    alarms = {len(node.witness.open_alarms) for node in committee.nodes.values()}
    assert alarms == {1 if attack.halts else 0}
    if not attack.halts:  # the liar gained nothing, and nobody lost anything
        assert set(answers(committee, committee.owner_request()).values()) == {None}


class ShowsHalfOfThemAFork:
    """Grows two histories from a common past and keeps every custodian on one of them."""

    def __init__(self, committee: Committee, deceived: tuple[str, ...]) -> None:
        self.committee = committee
        self.deceived = deceived
        self.honest = committee.ledger
        self.fork = self.honest.fork(self.honest.size)
        self.honest.fill(1)

    def of(self, name: str) -> MemoryLog:
        return self.fork if name in self.deceived else self.honest

    def release(self, name: str, request: ReleaseRequest) -> Reason | None:
        """Ask one custodian, with the leaf in its branch. Each branch is cosigned by the custodians that are on it."""
        node, log = self.committee.nodes[name], self.of(name)
        inclusion = log.append(request.leaf)
        on_it = [each for each in self.committee.ids if self.of(each) is log]
        for each in on_it:
            self.committee.nodes[each].witness.update(log.update(self.committee.nodes[each].witness.size))
        update = log.update(node.witness.size, cosigned=log.cosigned(by=on_it))
        return answer(node, dataclasses.replace(request, inclusion=inclusion, update=update))


def test_g3_a_fork_shown_to_half_of_the_custodians_runs_dry(committee: Committee, clock: Clock) -> None:
    """The quorum is two of three, so a custodian that is alone on its branch gets no other cosignature."""
    liar = ShowsHalfOfThemAFork(committee, deceived=("no-1",))
    clock.now += 601
    assert liar.release("no-1", unlogged(committee)) is Reason.LEDGER_UNWITNESSED
    assert liar.release("ch-1", unlogged(committee)) is None
    assert liar.release("is-1", unlogged(committee)) is None
    # As soon as the branches meet, in either direction, the fork is proven.
    witness = committee.nodes["no-1"].witness
    there = witness.size
    with pytest.raises(KeyquorumError) as caught:
        witness.update(liar.honest.update(0, size=there))
    assert caught.value.reason is Reason.LEDGER_FORK
    (alarm,) = witness.open_alarms
    assert alarm.known != alarm.shown


def test_g3_the_quorums_word_on_one_branch_does_not_vouch_for_the_other(committee: Committee, clock: Clock) -> None:
    liar = ShowsHalfOfThemAFork(committee, deceived=("no-1",))
    clock.now += 601
    for name in ("ch-1", "is-1"):
        liar.release(name, unlogged(committee))
    request = unlogged(committee)
    node = committee.nodes["no-1"]
    inclusion = liar.fork.append(request.leaf)
    liar.fork.fill(5)
    cosigned = liar.honest.cosigned(by=["ch-1", "is-1"])
    update = dataclasses.replace(
        liar.fork.update(node.witness.size), cosigned=cosigned.encode(), cosigned_proof=(bytes(32),) * 3
    )
    sent = dataclasses.replace(request, inclusion=liar.fork.inclusion(inclusion.index), update=update)
    assert answer(node, sent) in (Reason.LEDGER_PROOF, Reason.LEDGER_FORK)


class OmitsCosignatures:
    """Shows an honest log without cosignatures. Custodians that are cut off like this could be on a separate branch."""

    def __init__(self, committee: Committee) -> None:
        self.log = committee.ledger

    def send(
        self, node: CustodianNode, request: ReleaseRequest, update: CheckpointUpdate | None = None
    ) -> Reason | None:
        inclusion: Inclusion = self.log.append(request.leaf)
        update = update or self.log.update(node.witness.size)
        return answer(node, dataclasses.replace(request, inclusion=inclusion, update=update))


def test_g3_a_log_that_no_quorum_cosigned_in_time_releases_nothing(committee: Committee, clock: Clock) -> None:
    liar, node = OmitsCosignatures(committee), committee.nodes["ch-1"]
    stale = liar.log.cosigned(at=clock.now - 1)  # the custodian would not check again what it has already seen
    clock.now += 601
    assert liar.send(node, unlogged(committee)) is Reason.LEDGER_UNWITNESSED
    liar.log.fill(1)
    update = liar.log.update(node.witness.size, cosigned=stale)  # replay an old cosignature
    assert answer(node, dataclasses.replace(unlogged(committee), update=update)) is Reason.LEDGER_UNWITNESSED
    assert set(answers(committee, committee.owner_request()).values()) == {None}


def test_g3_a_custodian_whose_disk_was_turned_back_stops_when_it_meets_its_own_word(committee: Committee) -> None:
    """The log forks at the restored custodian's position.

    Its own cosignature on a checkpoint it forgot reveals that.
    """
    node = committee.nodes["ch-1"]
    row = node.keystore.select("SELECT * FROM ledgers")[0]
    before = node.witness.size
    committee.ledger.fill(5)
    lines = node.witness.serve(committee.ledger.update(before), cosign=True)
    vouched = committee.ledger.cosigned(by=["is-1", "no-1"]).with_signatures(*lines)
    with node.keystore.transaction():
        node.keystore.change("INSERT OR REPLACE INTO ledgers VALUES (?, ?, ?, ?, ?)", *row)
    committee.nodes.pop("ch-1").close()
    node = committee.open("ch-1", shown=False)
    assert node.witness.size == before
    request = unlogged(committee)
    inclusion = committee.ledger.append(request.leaf)
    update = committee.ledger.update(before, cosigned=vouched)
    sent = dataclasses.replace(request, inclusion=inclusion, update=update)
    assert answer(node, sent) is Reason.LEDGER_ROLLBACK
    assert any("LEDGER ALARM" in warning for warning in node.warnings())
    assert answer(node, sent) is Reason.LEDGER_FORK, "and nothing else passes either"
    node.witness.clear(1, "restored from a backup")
    assert answer(node, sent) is None
