"""The sentences with which one approval covers all steps of a change of custodians.

Invariant: an approval covers what its request has shown to the admin, and nothing else. So a step that would ask the
admin first looks for its own sentence among the approved requests. Each sentence names the roster, and applies only
under that roster.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from keyquorum_core.operators.roster import Roster

_RENEWS: Final = "! this one approval covers a new epoch of every key, with unchanged settings, for the custodians of"


def gets_seeds(roster: Roster, name: str) -> str:
    """Return the sentence that covers the *replace* ceremonies of all epochs for this custodian."""
    custodian = roster.custodian(name)
    return (
        f"+ custodian {name} with fingerprint {custodian.identity.fingerprint} gets its seeds of every epoch, under"
        f" roster {roster.digest}"
    )


def seeds_for(roster: Roster, names: Iterable[str]) -> list[str]:
    """Return :func:`gets_seeds` for each of these custodians that the roster still names."""
    present = {custodian.id for custodian in roster.custodians}
    return [gets_seeds(roster, name) for name in sorted(present.intersection(names))]


def renews_keys(roster: Roster) -> str:
    """Return the sentence that covers each key's renewal for this roster's committee and rule, if nothing else about
    the key changes.
    """
    return f"{_RENEWS} roster {roster.digest}"


def shared_sentence(kind: str, lines: Sequence[str]) -> str:
    """Return the :func:`renews_keys` of a request to renew a key, if it has one.

    Requests that share it need one approval.
    """
    return lines[-1] if kind == "renew" and lines and lines[-1].startswith(_RENEWS) else ""


def renewals_for(roster: Roster) -> list[str]:
    """Return lines that show the rule and all custodians that will get seeds, followed by :func:`renews_keys`."""
    holders = (
        f"  holder of new epochs: {custodian.id} ({custodian.jurisdiction}),"
        f" fingerprint {custodian.identity.fingerprint}"
        for custodian in roster.custodians
    )
    return [f"  rule of new epochs: {roster.quorum_of().words()}", *holders, renews_keys(roster)]


def have_stopped(roster: Roster) -> str:
    """Return the sentence that covers the departure of all custodians' keys that the roster lacks."""
    return f"! every custodian's machine is lost or stopped permanently, unless its keys are in roster {roster.digest}"
