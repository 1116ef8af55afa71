"""The sentences with which one approval covers all steps of a custodian's replacement.

Invariant: an approval covers what its request has shown, and nothing else. So a step that would ask the admin first
looks for its own sentence among the approved requests. Each sentence names the roster, and ends with it.
"""

from __future__ import annotations

from collections.abc import Iterable

from keyquorum_core.operators.roster import Roster

__all__ = ["gets_seeds", "have_stopped", "seeds_for"]


def gets_seeds(roster: Roster, name: str) -> str:
    """Covers the *replace* ceremonies of all epochs for this custodian."""
    custodian = roster.custodian(name)
    return (
        f"+ custodian {name} with fingerprint {custodian.identity.fingerprint} gets its seeds of every epoch, under"
        f" roster {roster.digest}"
    )


def seeds_for(roster: Roster, names: Iterable[str]) -> list[str]:
    """:func:`gets_seeds` for those of these custodians that the roster still names."""
    present = {custodian.id for custodian in roster.custodians}
    return [gets_seeds(roster, name) for name in sorted(present.intersection(names))]


def have_stopped(roster: Roster) -> str:
    """Covers the departure of all custodians' keys that the roster lacks."""
    return f"! every custodian's machine is lost or stopped for good, unless its keys are in roster {roster.digest}"
