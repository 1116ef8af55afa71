"""Stores the highest fencing term that a coordinator has shown (docs/spec/fencing.md).

A term holds for the coordinator identity that the roster named when it was stored: the ledger's keys and the TLS
certificates. So the operators end the term of a malicious coordinator by replacing either.
"""

from __future__ import annotations

import hashlib
from typing import Final

from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_runtime.rpc.fencing import FencingTerm

FENCING_TERM: Final = "fencing-term"
"""Its name in the keystore and in backups."""


def stored_term(keystore: Keystore, roster: Roster) -> FencingTerm:
    """Raises ``STORAGE`` and :class:`MalformedError`."""
    if not (record := term_record(keystore)):
        return FencingTerm()
    term, *identity = record.decode("ascii", "replace").split(" ")
    return FencingTerm.parse(term) if set(identity) <= set(_identity(roster)) else FencingTerm()


def store_term(keystore: Keystore, roster: Roster, term: FencingTerm) -> None:
    """Returns when the term is on the disk. Raises ``STORAGE``."""
    with keystore.transaction():
        keystore.put_meta(FENCING_TERM, " ".join([term.encode(), *_identity(roster)]).encode())


def term_record(keystore: Keystore) -> bytes:
    """The term with its identity. Empty before the first takeover."""
    rows = keystore.select("SELECT value FROM meta WHERE name = ?", FENCING_TERM)
    return blob(rows[0][0]) if rows else b""


def _identity(roster: Roster) -> list[str]:
    certificates = (hashlib.sha256(certificate.encode()).hexdigest() for certificate in roster.coordinator_tls)
    return [log_name(roster.log_key), *certificates]
