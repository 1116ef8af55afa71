"""Helps an operator to review a roster before signing: finds the previous version and the missing signatures."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from keyquorum_core.crypto.signing import peek_type, set_apart
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, peek_roster
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.differences import certificate_facts, changes

__all__ = ["certificate_facts", "changes", "find_previous", "missing_signatures", "read_previous", "signers_among"]


def read_previous(roster: Roster, file: Path) -> Roster:
    """The version before ``roster``. Raises :class:`RefusedError` (``ROSTER``) if the file has another roster."""
    found = peek_roster(read_bytes(file, "previous roster", 2 * MAX_ROSTER))
    if found.digest != roster.previous:
        raise RefusedError(
            Reason.ROSTER, f"the roster does not follow {file}", expected=roster.previous, actual=found.digest
        )
    return found


def find_previous(roster: Roster, *near: Path | None) -> Roster | None:
    """Look for the version before ``roster`` in the folders of these files. Its operators must have signed it."""
    for folder in (each.parent for each in near if each is not None and roster.previous):
        for file in (*folder.glob("roster*.json"), *folder.glob("rosters/*.json")):
            with suppress(KeyquorumError):
                envelope = read_bytes(file, "previous roster", 2 * MAX_ROSTER)
                found = peek_roster(envelope)
                # The author chooses the digest. Against an invented or an older roster, a change would look like none.
                follows = (found.digest, found.version + 1) == (roster.previous, roster.version)
                if follows and len(signers_among(found, envelope)) >= found.operator_threshold:
                    return found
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
