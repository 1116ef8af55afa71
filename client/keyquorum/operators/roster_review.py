"""What an operator checks before signing a roster: what it changes, and whose signatures it lacks."""

from __future__ import annotations

import hashlib
import ssl
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from keyquorum_core.crypto.signing import peek_type, set_apart
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, peek_roster
from keyquorum_protos.wire.certificates import dates_of, name_of
from keyquorum_protos.wire.files import read_bytes
from keyquorum_protos.wire.timestamps import utc

__all__ = ["certificate_facts", "changes", "find_previous", "missing_signatures", "read_previous", "signers_among"]


class CertificateFacts(NamedTuple):
    """``sha256`` is the fingerprint that `openssl x509 -fingerprint -sha256` prints."""

    name: str
    sha256: str
    expires_at: int


def certificate_facts(pem: str) -> CertificateFacts:
    try:
        return CertificateFacts(
            name_of(pem.encode()), _sha256(ssl.PEM_cert_to_DER_cert(pem)), dates_of(pem.encode())[1]
        )
    except (MalformedError, ValueError):
        return CertificateFacts("UNREADABLE", _sha256(pem.encode()), 0)


def read_previous(roster: Roster, file: Path) -> Roster:
    """The version before ``roster``. Raises :class:`RefusedError` (``ROSTER``) if the file has another roster."""
    found = peek_roster(read_bytes(file, "previous roster", 2 * MAX_ROSTER))
    if found.digest != roster.previous:
        raise RefusedError(
            Reason.ROSTER, f"the roster does not follow {file}", expected=roster.previous, actual=found.digest
        )
    return found


def find_previous(roster: Roster, *near: Path | None) -> Roster | None:
    """Look for the version before ``roster`` in the folders of these files. Its digest identifies it."""
    for folder in (each.parent for each in near if each is not None and roster.previous):
        for file in (*folder.glob("roster*.json"), *folder.glob("rosters/*.json")):
            with suppress(KeyquorumError):
                return read_previous(roster, file)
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


def changes(before: Roster, after: Roster) -> list[str]:
    """Lines with ``-`` for what disappears and ``+`` for what is new."""
    old, new = dict(_members(before)), dict(_members(after))
    return [
        f"{sign} {name}: {side[name]}"
        for name in old | new
        if old.get(name) != new.get(name)
        for sign, side in (("-", old), ("+", new))
        if name in side
    ]


def _members(roster: Roster) -> Iterator[tuple[str, object]]:
    yield "cluster", f"{roster.cluster}, committee {roster.committee}"
    yield "valid", f"{utc(roster.issued_at)} to {utc(roster.expires_at)} UTC"
    yield "quorum rule", jcs.dumps(roster.quorum_of().rule).decode()
    for each in roster.custodians:
        yield f"custodian {each.id}", f"in {each.jurisdiction} at {each.address}"
        yield f"fingerprint of {each.id}", each.identity.fingerprint
        yield f"encryption key of {each.id}", _sha256(each.hpke)
        yield f"witness keys of {each.id}", _sha256(each.witness_key.encode().encode())
        yield f"TLS certificate of {each.id}", certificate_facts(each.tls_certificate).sha256
    for operator in roster.operators:
        yield f"operator {operator.name}", operator.identity.fingerprint
    yield "operators who must sign", roster.operator_threshold
    for name, digest, _ in map(certificate_facts, roster.coordinator_tls):
        yield f"coordinator certificate {digest}", name
    if roster.log_key is not None:
        yield "ledger", f"{roster.log_key.origin}, keys {_sha256(roster.log_key.encode().encode())}"
    yield "ledger URL", roster.log_url or "none"
    for witness in roster.independent:
        yield f"witness {witness.name}", f"{witness.url}, {_sha256(jcs.dumps(witness.as_json()))}"
    yield "witnesses who must cosign", roster.witnesses_needed


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
