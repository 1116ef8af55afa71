"""Helps an operator to review a roster before signing: finds the previous version and the missing signatures."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from keyquorum.admin.documents.lineage import own_roster
from keyquorum.cluster.profile import load_profile
from keyquorum_core.crypto.signing import peek_type, set_apart
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, peek_roster
from keyquorum_core.operators.succession import open_successor
from keyquorum_runtime.disk.files import read_bytes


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


def check_current(envelope: bytes, file: Path, profile: Path | None, keys: Sequence[Path]) -> bool:
    """Check the roster in ``file`` with the signer's own: that of the profile, or else one beside the ``keys``.

    Its successor gets all of its keys, and workers take any later roster that enough operators have signed. Returns
    False if the signer has no other copy. Raises :class:`RefusedError` (``ROSTER``).
    """
    given, own = peek_roster(envelope), list[Roster | None]()
    for path in filter(None, (profile, *(each.with_name("profile.toml") for each in keys))):
        with suppress(KeyquorumError):
            own.append(load_profile(path, expired=True).roster)
    for path in (each.with_name("roster.json") for each in keys):
        with suppress(KeyquorumError, OSError):
            own.append(None if path.samefile(file) else own_roster(path.parent))
    known = next((each for each in own if each and each.cluster == given.cluster), None)
    if known is None or known.digest == given.digest:
        return known is not None
    # An older one could bring stolen keys back.
    if given.version >= known.version and len(signers_among(known, envelope)) >= known.operator_threshold:
        return True
    with suppress(KeyquorumError):  # custodians can sign in place of lost operators
        open_successor(envelope, known)
        return True
    raise RefusedError(
        Reason.ROSTER,
        f"{file} is older than your own roster, or too few of its operators have signed it",
        expected=f"version {known.version}, {known.digest}, or a later one",
        actual=f"version {given.version}, {given.digest}",
        next_step="Name your own roster. If there are newer ones, first run `keyquorum roster follow` with them.",
    )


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
