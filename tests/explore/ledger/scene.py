"""A cluster and the documents that its operators and owners sign. Everything here is really signed.

A ledger is a tuple of :class:`Leaf`. :meth:`Scene.read` gives its state, and the real ``judge`` says which changes are
valid. Two things are abstract. An epoch is an operators' change in a topic of its own: like a certificate, it names its
predecessor and needs the roster in force. A continuation is only a mark.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache

from keyquorum_core.changes.owners import DataSetValue, ListedGrant, Withdrawal, ended
from keyquorum_core.changes.rules import judge, ledger_entry_of, name_of
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import RELEASE, Roster, sign_roster
from keyquorum_core.operators.roster_entries import IndependentWitness, Operator, RosterCustodian
from keyquorum_runtime.tls.certificates import self_signed

NOW = 1_800_000_000
LAST_MOMENT = NOW + 600
CLUSTER = "explored"
_GRANT_ID = "1" * 32
_EPOCH = "abstract-epoch"


class Leaf(StrEnum):
    EPOCH_1 = "epoch 1"
    EPOCH_2 = "epoch 2"
    EPOCH_3 = "epoch 3"
    GRANT = "the grant"
    NARROWING = "the data set without the grant"
    WITHDRAWAL = "the withdrawal"
    ROSTER = "roster 2"
    FOREIGN = "another cluster's epoch"
    STOLEN = "an epoch signed with stolen keys of roster 1"
    LATE_CHANGE = "a void change with a late time"
    LATE_RELEASE = "a release with a late time"
    NO_CONTENT = "a change without content"
    CONTINUATION = "the continuation"
    RECOVERY = "the honest coordinator's continuation"


Ledger = tuple[Leaf, ...]
REPLACES = {
    Leaf.EPOCH_2: Leaf.EPOCH_1,
    Leaf.EPOCH_3: Leaf.EPOCH_2,
    Leaf.NARROWING: Leaf.GRANT,
    Leaf.WITHDRAWAL: Leaf.GRANT,
}
"""What the signer of each document wants to end."""


class Defence(StrEnum):
    """The rules that a search can remove."""

    # judging a change
    CLUSTER_ID = "a change names its cluster"
    ROSTER_IN_FORCE = "only the roster in force signs"
    PREDECESSOR = "a change names its predecessor"
    LAST_MOMENT = "a change is void after its last moment"
    TIME_OF_CHANGES = "only change leaves move the ledger's time"
    # deciding
    DECIDING_SET = "a quorum is not enough to decide"
    OLD_VOTERS = "the old voters decide on a roster"
    NEW_VOTERS = "the new voters decide on what follows a roster"
    WITHOUT_THE_LOST = "the remaining custodians can replace a lost one"
    MEMBERS_ONLY = "a removed custodian takes nothing more as decided"
    # serving
    DECISION_AGE = "a custodian needs recent vouchers"
    AT_THE_LEAF = "restrictions apply at their leaf"
    ONCE_DECIDED = "wider rights wait for the decision"
    UNDECIDED_ROSTER = "nobody vouches while a roster is undecided"
    NO_GRACE = "a new voter has not vouched yet"
    # joining
    ASK_CUSTODIANS = "a custodian without a memory asks the others"
    ASK_WITNESSES = "a custodian without a memory asks the witnesses"
    OLD_COSIGNATURES = "cosignatures from before a reset expire"
    # continuing
    CONTINUATION = "a new log can continue the ledger"
    ALL_CONTINUE = "a continuation needs all custodians"
    KEEP_DECIDED = "a continuation begins with the decided changes"
    KEEP_READ = "a continuation begins with every change that was read"
    DROP_UNREAD = "a continuation may omit a leaf without content"
    # the client
    QUORUM = "a quorum must state it"
    NONCE = "a statement answers a nonce"
    STATED_CLUSTER = "a statement names its cluster"
    SETTLED_TOPIC = "a value is used only if no newer one waits"
    SETTLED_ROSTER = "nothing is in force everywhere while a roster waits"


class Successor(StrEnum):
    """What roster 2 changes, besides the operator."""

    OPERATOR = "nothing else"
    CUSTODIAN = "new replaces b"
    RESTORED = "new replaces b, whose disk is lost"
    WITNESS = "w2 is the only witness"
    GROWTH = "new and the corrupt z join, and a quorum needs one more"


@dataclass(frozen=True)
class Cluster:
    """The honest custodians are a, b and perhaps c. The attacker controls as many as it may."""

    honest: tuple[str, ...]
    corrupt: tuple[str, ...]
    witnesses: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class Reading:
    """The state after a ledger. It is also the ``State`` that ``judge`` gets."""

    cluster_id: str
    roster: Roster
    time: int = NOW
    valid: frozenset[Leaf] = frozenset()
    values: Mapping[Topic, Leaf] = field(default_factory=dict)
    in_force: Mapping[Topic, InForce] = field(default_factory=dict)
    marks: frozenset[Topic] = frozenset()

    def newest(self, topic: Topic) -> InForce | None:
        return self.in_force.get(topic)


@cache
def identity(name: str) -> Identity:
    return Identity.generate()


@cache
def _custodian(name: str) -> RosterCustodian:
    return RosterCustodian(
        id=name,
        jurisdiction="CH",
        address=f"{name}.example:1",
        identity=identity(name).public,
        hpke=RecipientKey.generate().public,
        tls_certificate=self_signed(CLUSTER, "custodian", name, now=NOW).certificate.decode(),
        witness_key=Cosigner.generate(f"{CLUSTER}/{name}").witness_key,
    )


def _witnesses(names: tuple[str, ...]) -> dict[str, object]:
    found = [IndependentWitness(each, f"https://{each}.example", Cosigner.generate(each).keys) for each in names]
    return {"independent": tuple(found), "witnesses_needed": len(names) // 2 + 1 if names else 0}


def _first_roster(cluster: Cluster) -> Roster:
    return Roster(
        cluster=CLUSTER,
        version=1,
        issued_at=NOW,
        expires_at=2 * NOW,
        committee="main",
        custodians=tuple(map(_custodian, cluster.honest + cluster.corrupt)),
        quorum={"at_least": len(cluster.corrupt) + 1},
        operators=(Operator("first", identity("first").public),),
        operator_threshold=1,
        coordinator_tls=(self_signed(CLUSTER, "coordinator", "main", now=NOW).certificate.decode(),),
        log_key=LogSigner.generate(f"{CLUSTER}/ledger").keys,
        oldest_release=RELEASE,
        **_witnesses(cluster.witnesses),
    )


def _second_roster(first: Roster, successor: Successor) -> Roster:
    changes: dict[str, object] = {}
    if successor is Successor.WITNESS:
        changes = _witnesses(("w2",))
    elif successor is Successor.GROWTH:
        rule = {"at_least": first.quorum["at_least"] + 1}
        changes = {"custodians": (*first.custodians, _custodian("new"), _custodian("z")), "quorum": rule}
    elif successor is not Successor.OPERATOR:
        changes = {"custodians": (*(each for each in first.custodians if each.id != "b"), _custodian("new"))}
    operators = (Operator("second", identity("second").public),)
    return dataclasses.replace(
        first, version=2, previous=first.digest, first_roster=first.digest, operators=operators, **changes
    )


def _documents(first: Roster, second: Roster) -> dict[Leaf, bytes]:
    def change(signer: str, kind: str, body: Mapping[str, object], replaces: Leaf | None = None, **more) -> bytes:
        before = "" if replaces is None else name_of(signed[replaces]).digest
        members = {"cluster_id": first.cluster_id, "replaces": before, **more}
        return sign_bulletin(Bulletin(CLUSTER, kind, 1, NOW, 2 * NOW, body, **members), [identity(signer)])

    owner = {"owner": "alice", "identity": identity("alice").public}
    data = DataSetValue(name="data", digest="d" * 64, **owner)
    granted = dataclasses.replace(data, grants=(ListedGrant(_GRANT_ID, "bob", NOW, 2 * NOW, "", ()),))
    signed = {Leaf.ROSTER: sign_roster(second, [identity("first"), identity("second")])}
    signed[Leaf.EPOCH_1] = change("first", _EPOCH, {"number": 1})
    signed[Leaf.EPOCH_2] = change("first", _EPOCH, {"number": 2}, Leaf.EPOCH_1)
    signed[Leaf.EPOCH_3] = change("first", _EPOCH, {"number": 3}, Leaf.EPOCH_2)
    signed[Leaf.STOLEN] = change("first", _EPOCH, {"stolen": True}, Leaf.EPOCH_1)
    signed[Leaf.FOREIGN] = change("first", _EPOCH, {"number": 2}, Leaf.EPOCH_1, cluster_id="f" * 64)
    signed[Leaf.LATE_CHANGE] = change("nobody", _EPOCH, {})
    signed[Leaf.GRANT] = change("alice", data.KIND, granted.body(), last_moment=LAST_MOMENT)
    signed[Leaf.NARROWING] = change("alice", data.KIND, data.body(), Leaf.GRANT)
    signed[Leaf.WITHDRAWAL] = change("alice", Withdrawal.KIND, Withdrawal(ends=(_GRANT_ID,), **owner).body())
    return signed


@cache
def _signed(cluster: Cluster, successor: Successor) -> tuple[Roster, Roster, dict[Leaf, bytes]]:
    first = _first_roster(cluster)
    second = _second_roster(first, successor)
    return first, second, _documents(first, second)


class Scene:
    """The documents of one cluster, judged by custodians that lack the defence ``without``."""

    def __init__(self, cluster: Cluster, successor: Successor, without: Defence | None) -> None:
        self.cluster, self.successor, self.without = cluster, successor, without
        self.corrupt = frozenset(cluster.corrupt) | ({"z"} if successor is Successor.GROWTH else set())
        self.first, self.second, self.contents = _signed(cluster, successor)
        self.digests = {leaf: name_of(content).digest for leaf, content in self.contents.items()}
        topics = (name_of(self.contents[each]).topic for each in (Leaf.EPOCH_1, Leaf.GRANT))
        self.topics = sorted(topics, key=lambda each: each.tag)
        self.read = cache(self._read)
        self.usable = cache(self._usable)

    def _read(self, ledger: Ledger) -> Reading:
        if not ledger:
            return Reading(self.first.cluster_id, self.first)
        state, leaf = self.read(ledger[:-1]), ledger[-1]
        if leaf is Leaf.LATE_CHANGE or (leaf is Leaf.LATE_RELEASE and self.without is Defence.TIME_OF_CHANGES):
            state = dataclasses.replace(state, time=LAST_MOMENT + 1)
        if leaf not in self.contents:
            return state
        content = self.contents[leaf]
        try:
            effect = judge(ledger_entry_of(content, state.time), content, self._weakened(state, leaf))
        except KeyquorumError:
            return state
        in_force = InForce(effect.digest, effect.value, len(ledger), lambda: content)
        return dataclasses.replace(
            state,
            roster=self.second if leaf is Leaf.ROSTER else state.roster,
            valid=state.valid | {leaf},
            values={**state.values, effect.topic: leaf},
            in_force={**state.in_force, effect.topic: in_force},
            marks=state.marks | effect.derived_entries.keys(),
        )

    def _weakened(self, state: Reading, leaf: Leaf) -> Reading:
        """A state with which the check for the removed defence always passes."""
        if leaf is Leaf.ROSTER:
            return state
        content = self.contents[leaf]
        if self.without is Defence.CLUSTER_ID:
            return dataclasses.replace(state, cluster_id=peek_bulletin(content).cluster_id)
        if self.without is Defence.ROSTER_IN_FORCE:
            return dataclasses.replace(state, roster=self.first)
        if self.without is Defence.LAST_MOMENT:
            return dataclasses.replace(state, time=NOW)
        if self.without is Defence.PREDECESSOR and leaf in REPLACES:
            named = InForce(self.digests[REPLACES[leaf]], "", 0, lambda: self.contents[REPLACES[leaf]])
            return dataclasses.replace(state, in_force={name_of(content).topic: named})
        return state

    def _usable(self, decided: Ledger, read: Ledger) -> frozenset[Leaf]:
        """The grant and the epoch for new data under which a custodian releases."""
        wider = self.read(read if self.without is Defence.ONCE_DECIDED else decided)
        narrower = self.read(decided if self.without is Defence.AT_THE_LEAF else read)
        found = {leaf for topic, leaf in wider.values.items() if narrower.values[topic] is leaf}
        if ended(identity("alice").public, _GRANT_ID) in narrower.marks:
            found.discard(Leaf.GRANT)
        return frozenset(found - {Leaf.ROSTER, Leaf.WITHDRAWAL, Leaf.NARROWING})
