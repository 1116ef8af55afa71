"""Chains of real rosters, and the steps by which operators get from one to the next.

A step has a short name, such as ``replace a`` or ``continue``. ``+`` joins steps that one roster takes together.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, cached_property
from typing import NamedTuple

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogKeys, LogSigner
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.operators.roster import RELEASE, Roster
from keyquorum_core.operators.roster_entries import IndependentWitness, Operator, RosterCustodian
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_runtime.tls.certificates import self_signed

CLUSTER = "explored"
_NOW = 1_800_000_000
_IDS = "abcdefghijk"
_FEWEST, _MOST = 2, 7


class Voter(NamedTuple):
    """A machine that cosigns. A successor has the same ``name`` as its predecessor, and one more prime."""

    name: str
    bit: int
    primes: int = 0
    restored: bool = False

    def __str__(self) -> str:
        return self.name + "'" * self.primes

    @property
    def is_witness(self) -> bool:
        return self.name.startswith("w")


def mask(voters: Iterable[Voter]) -> int:
    return sum({each.bit for each in voters})


@dataclass(frozen=True, eq=False)
class Link:
    """One roster, with all before it. ``number`` counts from 0, and ``log`` is the number of continuations so far."""

    title: str
    custodians: tuple[Voter, ...]
    threshold: int
    witnesses: tuple[Voter, ...]
    by_ledger: bool = True
    """False for a roster from before the upgrade, which names no oldest release."""
    previous: Link | None = None
    number: int = 0
    log: int = 0
    everyone: tuple[Voter, ...] = ()
    """The voters of this roster and of all earlier ones."""
    renewals: Mapping[Voter, int] = field(default_factory=dict)
    lost: Mapping[Voter, int] = field(default_factory=dict)
    """Custodians that were restored, each with the number of the roster that names its successor."""

    @cached_property
    def chain(self) -> tuple[Link, ...]:
        return (*(self.previous.chain if self.previous else ()), self)

    @cached_property
    def members(self) -> int:
        return mask(self.custodians)

    @cached_property
    def voters(self) -> tuple[Voter, ...]:
        return self.custodians + self.witnesses

    @cached_property
    def kinds(self) -> list[list[Voter]]:
        """All voters, in groups whose members nothing in this chain tells apart."""
        found: dict[object, list[Voter]] = {}
        for each in self.everyone:
            shared = sum(other.name == each.name for other in self.everyone) > 1 or each in self.renewals
            key = each.is_witness, shared and each, tuple(each in link.voters for link in self.chain)
            found.setdefault(key, []).append(each)
        return list(found.values())

    def entry(self, custodian: Voter) -> RosterCustodian:
        return _custodian(custodian.name, custodian.primes, self.renewals.get(custodian, 0))

    @cached_property
    def roster(self) -> Roster:
        before = self.previous and self.previous.roster
        return _Roster(
            cluster=CLUSTER,
            version=self.number + 1,
            issued_at=_NOW,
            expires_at=2 * _NOW,
            committee="main",
            custodians=tuple(map(self.entry, self.custodians)),
            quorum={"at_least": self.threshold},
            operators=(_operator(self.number),),
            operator_threshold=1,
            coordinator_tls=(_certificate("coordinator"),),
            log_key=_log(self.log),
            previous=before.digest if before else "",
            independent=tuple(_witness(each.name) for each in self.witnesses),
            witnesses_needed=len(self.witnesses) // 2 + 1 if self.witnesses else 0,
            oldest_release=RELEASE if self.by_ledger else "",
            first_roster=before.cluster_id if before else "",
        )

    def then(self, steps: str) -> Link:
        """The chain with further rosters, which commas separate."""
        first, _, rest = steps.partition(", ")
        more = {"previous": self, "number": self.number + 1, "by_ledger": True}
        link = dataclasses.replace(self, title=f"{self.title}, {first}", **more)
        for step in first.split(" + "):
            link = dataclasses.replace(link, **link._changed(*step.split()))
            link = dataclasses.replace(link, everyone=tuple(dict.fromkeys(link.everyone + link.voters)))
        return link.then(rest) if rest else link

    def _changed(self, verb: str, name: str = "") -> dict[str, object]:
        bit, known = 1 << len(self.everyone), {str(each): each for each in self.everyone}
        voter = known[name] if name else None
        custodians = tuple(each for each in self.custodians if each != voter)
        witnesses = tuple(each for each in self.witnesses if each != voter)
        witness = Voter(f"w{1 + sum(each.is_witness for each in self.everyone)}", bit)
        match verb:
            case "operators":
                return {}
            case "continue":
                return {"log": self.previous.log + 1}
            case "raise" | "lower":
                return {"threshold": self.threshold + (1 if verb == "raise" else -1)}
            case "add":
                return {"custodians": (*custodians, Voter(next(each for each in _IDS if each not in known), bit))}
            case "witness":
                return {"witnesses": (*witnesses, witness)}
            case "remove":
                return {"custodians": custodians, "witnesses": witnesses}
            case "return":
                return {"witnesses": (*witnesses, voter)} if voter.is_witness else {"custodians": (*custodians, voter)}
            case "renew":
                return {"renewals": {**self.renewals, voter: self.renewals.get(voter, 0) + 1}}
            case "replace" if voter.is_witness:
                return {"witnesses": (*witnesses, witness)}
            case "replace" | "restore":
                primes = sum(each.name == voter.name for each in self.everyone)
                lost = {**self.lost, voter: self.number} if verb == "restore" else self.lost
                return {"custodians": (*custodians, Voter(voter.name, bit, primes, verb == "restore")), "lost": lost}
        raise ValueError(f"no such step: {verb}")

    def steps(self) -> Iterator[str]:
        """Every single step that the next roster can take. Of voters that are alike, it picks the first."""
        count = len(self.custodians)
        yield from ("operators", "continue", "witness")
        yield from ["add"] * (count < _MOST) + ["raise"] * (self.threshold < count) + ["lower"] * (self.threshold > 2)
        for voter, *_ in self.kinds:
            if voter in self.witnesses:
                yield from (f"replace {voter}", f"remove {voter}")
            elif voter in self.custodians:
                yield from (f"replace {voter}", f"restore {voter}", f"renew {voter}")
                yield from [f"remove {voter}"] * (count > max(_FEWEST, self.threshold))
            elif voter not in self.lost and all(each.name != voter.name for each in self.custodians):
                yield f"return {voter}"

    def chains(self, length: int, without: Iterable[str] = ()) -> Iterator[Link]:
        """This chain, and all that go on for up to ``length`` single steps ``without`` these verbs."""
        yield self
        for step in self.steps() if length else ():
            if step.split()[0] not in without:
                yield from self.then(step).chains(length - 1, without)

    def double_steps(self) -> Iterator[Link]:
        """The chains with one more roster that takes two steps together."""
        seen = set()
        for first in self.steps():
            for second in self.then(first).steps():
                steps = frozenset((first, second))
                # A successor that no roster has named cannot be replaced, and nobody leaves and returns at once.
                known = {str(each) for each in self.voters} - set(first.split()[1:])
                if "operators" not in steps and steps not in seen and set(second.split()[1:]) <= known:
                    seen.add(steps)
                    yield self.then(f"{first} + {second}")


def first_roster(threshold: int, count: int, witnesses: int = 0, *, by_ledger: bool = True) -> Link:
    names = [*_IDS[:count], *(f"w{number + 1}" for number in range(witnesses))]
    voters = tuple(Voter(name, 1 << place) for place, name in enumerate(names))
    title = f"{threshold} of {count}" + {0: "", 1: " with a witness"}.get(witnesses, f" with {witnesses} witnesses")
    title += "" if by_ledger else " before the upgrade"
    return Link(title, voters[:count], threshold, voters[count:], by_ledger, everyone=voters)


class _Trust(LogTrust):
    """Remembers its answers, which makes the search several times faster."""

    def decides(self, names: Iterable[str]) -> bool:
        key, known = frozenset(names), self.__dict__.setdefault("known", {})
        if key not in known:
            known[key] = super().decides(key)
        return known[key]


class _Roster(Roster):
    """Computes its digest and its voters only once."""

    digest = cached_property(Roster.digest.fget)

    @cached_property
    def _trust(self) -> LogTrust:
        real = super().log_trust()
        return _Trust(*(getattr(real, each.name) for each in dataclasses.fields(real)))

    def quorum_of(self) -> Quorum:
        return _quorum(self.quorum["at_least"], tuple(each.id for each in self.custodians))

    def log_trust(self) -> LogTrust:
        return self._trust


@cache
def _quorum(threshold: int, ids: tuple[str, ...]) -> Quorum:
    return Quorum({"at_least": threshold}, (Custodian(each, "CH") for each in ids))


@cache
def _certificate(name: str) -> str:
    return self_signed(CLUSTER, "custodian", name, now=_NOW).certificate.decode()


@cache
def _custodian(name: str, _primes: int, _renewals: int) -> RosterCustodian:
    return RosterCustodian(
        id=name,
        jurisdiction="CH",
        address=f"{name}.example:1",
        identity=Identity.generate().public,
        hpke=RecipientKey.generate().public,
        tls_certificate=_certificate(name),
        witness_key=Cosigner.generate(f"{CLUSTER}/{name}").witness_key,
    )


@cache
def _witness(name: str) -> IndependentWitness:
    return IndependentWitness(name, f"https://{name}.example", Cosigner.generate(name).keys)


@cache
def _operator(number: int) -> Operator:
    return Operator(f"operator-{number}", Identity.generate().public)


@cache
def _log(number: int) -> LogKeys:
    return LogSigner.generate(f"{CLUSTER}/ledger-{number}").keys
