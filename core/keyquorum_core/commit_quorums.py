"""Commit quorums are the sets of custodians that must agree on a decision that has to be the same for everyone.

A quorum is enough to use a key. It is not enough to commit something permanently: two quorums of "3 of 5" can have a
single custodian in common, and an attacker may control that custodian. A set of custodians is a *commit quorum* if it
contains more than half of the holders of every seed. Each seed belongs to a maximal unqualified set A, the most that an
attacker can control, and its holders are the custodians outside A. Two commit quorums therefore always share a
custodian that the attacker does not control, for any quorum rule (Malkhi and Reiter, "Byzantine quorum systems", 1998).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache

from keyquorum_core.quorum import Quorum


def is_commit_quorum(quorum: Quorum, custodians: Iterable[str]) -> bool:
    """Return whether these custodians form a commit quorum. Ids outside the committee are ignored."""
    return _is_commit_quorum(quorum, frozenset(custodians))


@lru_cache(maxsize=256)  # each cosigned checkpoint asks about the same few sets
def _is_commit_quorum(quorum: Quorum, custodians: frozenset[str]) -> bool:
    return all(2 * present > holders for present, holders in _counts(quorum, custodians))


def meets_commit_quorums(quorum: Quorum, custodians: Iterable[str]) -> bool:
    """Return whether every commit quorum has an honest member among these custodians, whichever custodians the attacker
    controls.

    Together, these custodians then know everything that was ever committed. The check is exact for rules of the form "k
    of n". For rules that treat custodians differently, it can ask for more custodians than necessary, because it looks
    at each seed separately.
    """
    return all(2 * present >= holders for present, holders in _counts(quorum, custodians))


def _counts(quorum: Quorum, custodians: Iterable[str]) -> Iterable[tuple[int, int]]:
    """Return, for each seed, how many of its holders are among ``custodians``, and how many holders it has."""
    everyone = quorum.holder_counts(quorum.mask(quorum.ids))
    return zip(quorum.holder_counts(quorum.mask(custodians)), everyone, strict=True)


@dataclass(frozen=True, slots=True)
class CommitQuorums:
    """The commit quorums of a quorum rule, and the guarantees that the rule cannot give."""

    size: int
    """Any set of this many custodians is a commit quorum."""
    needed: tuple[str, ...]
    """Custodians that belong to every commit quorum."""
    unconfirmable: tuple[str, ...]
    """An unqualified set, where the other custodians are not a quorum either. Empty if there is no such set.

    If an attacker controls this set, the others cannot decrypt data without it. They also cannot prove that a new key
    is right.
    """
    irreplaceable: tuple[str, ...]
    """Custodians that are the only holder of some seed. If one of them is lost, its seeds cannot be repaired."""
    too_many: tuple[str, ...] = ()
    """A quorum whose cosignatures do not fit into a checkpoint."""

    @property
    def limits(self) -> tuple[str, ...]:
        """The guarantees that this rule cannot give, as whole sentences. Empty if it gives them all."""
        sentences = []
        if self.unconfirmable:
            sentences.append(
                f"If {_and(self.unconfirmable)} lie or stay silent together, the other custodians cannot"
                " decrypt any data. New keys can never be confirmed."
            )
        if self.irreplaceable:
            holders = _and(self.irreplaceable)
            sentences.append(
                f"Losing one custodian destroys every key: no other custodian has a copy of the seeds of {holders}."
            )
        if self.too_many:
            sentences.append(
                f"{_and(self.too_many)} are a quorum, but cannot release keys without the others:"
                " a checkpoint has no room for so many cosignatures."
            )
        return tuple(sentences)

    def as_dict(self) -> Mapping[str, object]:
        """The fields as JSON values, for ``keyquorum quorum explain --json``."""
        return {
            "size": self.size,
            "needed": list(self.needed),
            "unconfirmable": list(self.unconfirmable),
            "irreplaceable": list(self.irreplaceable),
            "limits": list(self.limits),
        }


def decisions(quorum: Quorum, *, cosigners: int | None = None) -> CommitQuorums:
    """Compute the commit quorums of a quorum rule. The result is exact for every rule.

    ``cosigners`` is the number of cosignatures that fit into a checkpoint. With it, the function also looks for a
    quorum that is too large.
    """
    everyone = quorum.mask(quorum.ids)
    holders = quorum.holder_counts(everyone)
    others = (set(quorum.ids) - set(members) for members in quorum.maximal_unqualified_sets)
    weak = (
        members
        for members, rest in zip(quorum.maximal_unqualified_sets, others, strict=True)
        if not quorum.is_qualified(rest)
    )
    return CommitQuorums(
        size=len(quorum.ids) - (min(holders) - 1) // 2,
        needed=tuple(name for name in quorum.ids if not is_commit_quorum(quorum, set(quorum.ids) - {name})),
        unconfirmable=next(weak, ()),
        irreplaceable=tuple(sorted({quorum.holders(index)[0] for index, count in enumerate(holders) if count == 1})),
        too_many=() if cosigners is None else quorum.needing_more_than(cosigners),
    )


def _and(names: tuple[str, ...]) -> str:
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
