"""An auditor's trusted keys. They come from a roster, which the operators that the auditor knows have signed."""

from __future__ import annotations

import hmac
import time
from dataclasses import dataclass
from pathlib import Path

from keyquorum.cluster.files.authorities import read_authorities
from keyquorum.cluster.ledger.http import HttpSource
from keyquorum.cluster.ledger.source import DirectorySource, LogSource
from keyquorum.cluster.profile import load_profile
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.operators.roster import Roster, open_roster, parse_operators
from keyquorum_runtime.disk.files import local_folder, read_bytes


@dataclass(frozen=True, slots=True)
class Auditor:
    """A verified roster, and the keys in it that verify the ledger."""

    roster: Roster
    trust: LogTrust

    @property
    def url(self) -> str:
        return self.roster.log_url


def of_profile(path: Path, *, at: int | None = None) -> Auditor:
    """Trust the roster of a client profile. It must be valid at the time ``at`` (unix seconds, by default now).

    Raises the errors of :func:`load_profile`, and :class:`StateError` if the roster names no ledger.
    """
    return of_roster(load_profile(path, now=at).roster)


def of_roster_files(roster: Path, operators: Path, *, sha256: str | None = None, at: int | None = None) -> Auditor:
    """Trust a roster that the operators in the file ``operators`` have signed.

    With ``sha256``, the roster must also have this digest. It must be valid at the time ``at`` (unix seconds, by
    default now). Raises the errors of :func:`open_roster`, :class:`RefusedError` (``ROSTER``) for another digest, and
    :class:`StateError` if the roster names no ledger.
    """
    trusted, threshold = parse_operators(read_bytes(operators, "operators file"))
    opened = open_roster(
        read_bytes(roster, "roster", max_bytes=8 << 20), trusted, threshold, int(time.time()) if at is None else at
    )
    if sha256 is not None and not hmac.compare_digest(opened.digest.encode(), sha256.lower().encode()):
        raise RefusedError(
            Reason.ROSTER, "the roster does not have the expected SHA-256", expected=sha256, actual=opened.digest
        )
    return of_roster(opened)


def of_roster(roster: Roster) -> Auditor:
    """Trust a roster that the caller has verified. Raises :class:`StateError` if it names no ledger."""
    trust = roster.log_trust()
    if trust is None:
        raise StateError(
            Reason.STATE,
            "the roster names no ledger",
            expected="log_key in the roster",
            actual=f"version {roster.version} without one",
            next_step="Ask the operators for a roster with the ledger's keys.",
        )
    return Auditor(roster, trust)


def open_source(auditor: Auditor, log: str | None, *, ca: Path | None = None) -> LogSource:
    """Open the log at ``log``, a URL or a folder. The default is the roster's URL. ``ca`` is a PEM file with the
    certificates of the authorities that may certify the server."""
    where = log or auditor.url
    if not where:
        raise StateError(
            Reason.STATE,
            "the roster does not contain the ledger's URL",
            expected="log_url in the roster, or --log",
            next_step="Give --log URL, or --log DIR for an exported log.",
        )
    if (folder := local_folder(where)) is not None:
        return DirectorySource(folder)
    return HttpSource(where, authorities=None if ca is None else read_authorities(ca))
