"""Computes how many more custodians an epoch can lose before the rest is not a quorum.

Let A be the custodians that still serve the epoch. After a loss L, the rest is not a quorum exactly if it is part of
some maximal unqualified set U, that is, if L contains all custodians of A outside U. These are the holders in A of the
seed that belongs to U. The smallest fatal loss is therefore the smallest number of holders that any seed has in A. The
same works for whole jurisdictions: L must then contain every jurisdiction with such a holder. Both results are exact
for every rule and need one pass over the seeds.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from keyquorum_core.quorum import Quorum


@dataclass(frozen=True, slots=True)
class Survival:
    """Which further losses an epoch survives. All lists are sorted."""

    serving: tuple[str, ...]
    """The custodians of the epoch's committee that serve it."""
    fatal_custodians: int
    """The smallest number of custodians whose loss leaves no quorum; 0 if there is no quorum now."""
    fatal_custodians_example: tuple[str, ...]
    """One such set of custodians."""
    fatal_jurisdictions: int
    """The smallest number of jurisdictions whose loss leaves no quorum; 0 if there is no quorum now."""
    fatal_jurisdictions_example: tuple[str, ...]
    """One such set of jurisdictions."""
    indispensable: tuple[str, ...]
    """Custodians that every quorum needs now: the loss of any one of them leaves no quorum."""
    indispensable_jurisdictions: tuple[str, ...]
    """Jurisdictions that every quorum needs now."""

    @property
    def quorum(self) -> bool:
        """Whether there is a quorum now."""
        return self.fatal_custodians > 0

    @property
    def losses(self) -> int:
        """How many more custodians can be lost, whichever they are; -1 if there is no quorum now."""
        return self.fatal_custodians - 1

    @property
    def jurisdiction_losses(self) -> int:
        """How many more jurisdictions can be lost, whichever they are; -1 if there is no quorum now."""
        return self.fatal_jurisdictions - 1

    def as_dict(self) -> dict[str, object]:
        """The result as JSON values, for ``keyquorum status --json``."""
        return {
            "quorum": self.quorum,
            "serving": list(self.serving),
            "losses": self.losses,
            "fatal_loss": list(self.fatal_custodians_example),
            "indispensable": list(self.indispensable),
            "jurisdiction_losses": self.jurisdiction_losses,
            "fatal_jurisdictions": list(self.fatal_jurisdictions_example),
            "indispensable_jurisdictions": list(self.indispensable_jurisdictions),
        }


def survival(quorum: Quorum, serving: Iterable[str]) -> Survival:
    """Compute which further losses an epoch survives while the custodians ``serving`` serve it.

    ``quorum`` is the one that the epoch was made for. Ids outside its committee are ignored.
    """
    asked = set(serving)
    located: dict[str, list[str]] = {}
    for custodian in quorum.committee:
        if custodian.id in asked:
            located.setdefault(custodian.jurisdiction, []).append(custodian.id)
    there = {name: quorum.mask([name]) for name in sorted(name for names in located.values() for name in names)}
    where = {jurisdiction: quorum.mask(located[jurisdiction]) for jurisdiction in sorted(located)}
    few = _fewest_holders(quorum, there)
    far = _fewest_holders(quorum, where)
    everyone = quorum.mask(there)
    qualified = quorum.is_qualified_mask(everyone)
    return Survival(
        serving=tuple(there),
        fatal_custodians=len(few),
        fatal_custodians_example=few,
        fatal_jurisdictions=len(far),
        fatal_jurisdictions_example=far,
        indispensable=_indispensable(quorum, everyone, there) if qualified else (),
        indispensable_jurisdictions=_indispensable(quorum, everyone, where) if qualified else (),
    )


def _fewest_holders(quorum: Quorum, groups: dict[str, int]) -> tuple[str, ...]:
    """The smallest set of groups (name → mask) that contains all holders of some seed."""
    held = [quorum.holder_counts(mask) for mask in groups.values()]
    if not held:
        return ()
    touching = [sum(count > 0 for count in counts) for counts in zip(*held, strict=True)]
    seed = touching.index(min(touching))
    return tuple(name for name, counts in zip(groups, held, strict=True) if counts[seed])


def _indispensable(quorum: Quorum, everyone: int, groups: dict[str, int]) -> tuple[str, ...]:
    return tuple(name for name, mask in groups.items() if not quorum.is_qualified_mask(everyone & ~mask))
