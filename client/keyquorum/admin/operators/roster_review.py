"""Helps an operator to review a roster before signing: finds the previous version and the missing signatures."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from keyquorum.admin.operators.lineage import own_roster
from keyquorum_core.crypto.signing import peek_type, set_apart
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, peek_roster
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.differences import certificate_facts, changes

__all__ = [
    "certificate_facts",
    "changes",
    "find_previous",
    "missing_signatures",
    "own_previous",
    "read_previous",
    "signers_among",
]


def read_previous(roster: Roster, file: Path) -> Roster:
    """The version before ``roster``. Raises :class:`RefusedError` (``ROSTER``) if the file has another roster."""
    found = peek_roster(read_bytes(file, "previous roster", 2 * MAX_ROSTER))
    if found.digest != roster.previous:
        raise RefusedError(
            Reason.ROSTER, f"the roster does not follow {file}", expected=roster.previous, actual=found.digest
        )
    return found


def own_previous(roster: Roster, *own: Path | None) -> Roster | None:
    """The reader's own roster beside one of these files, if ``roster`` follows it."""
    # The author chooses the digest. Against an invented or an older roster, a change would look like none.
    for folder in (each.parent for each in own if each is not None):
        with suppress(KeyquorumError):
            found = own_roster(folder)
            if found and (found.digest, found.version + 1) == (roster.previous, roster.version):
                return found
    return None


def find_previous(verified: Roster, *near: Path | None) -> Roster | None:
    """Look for the version before a verified roster in the folders of these files."""
    for folder in (each.parent for each in near if each is not None and verified.previous):
        for file in (*folder.glob("roster*.json"), *folder.glob("rosters/*.json")):
            with suppress(KeyquorumError):
                return read_previous(verified, file)
    return None


def signers_among(roster: Roster, envelope: bytes) -> tuple[str, ...]:
    """The operators of ``roster`` whose valid signatures the envelope has."""
    kind = peek_type(envelope, "roster", 2 * MAX_ROSTER)
    return set_apart(envelope, kind, roster.operator_identities(), "roster", 2 * MAX_ROSTER)[0]


def missing_signatures(envelope: bytes, before: Roster | None) -> list[str]:
    """In words, the signatures that are missing by the roster's own threshold and by that of the version before."""
    missing = []
    for roster in filter(None, (before, peek_roster(envelope))):
        signed = signers_among(roster, envelope)
        count = roster.operator_threshold - len(signed)
        if count > 0:
            others = " or ".join(each.name for each in roster.operators if each.name not in signed)
            missing.append(f"{'another signature' if count == 1 else f'{count} more signatures'} from {others}")
    return list(dict.fromkeys(missing))
