"""Statements of a rotation that travel without signatures (docs/spec/ceremony.md, "Without signatures").

Each new seed depends on all headers, and these name all keys and blobs. So the certificate is complete only if the
holders of each seed have seen the same statements. Signatures on the statements are then needed only to name a liar.
"""

from __future__ import annotations

import binascii
import contextlib
from collections.abc import Collection, Iterator
from typing import Final

from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.crypto.signing import MAX_ENVELOPE, peek_payload
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.roster import Roster

__all__ = [
    "bare",
    "blameless",
    "is_bare",
    "is_bound",
    "is_quick",
    "needs_signatures",
    "read_bare",
    "require_own",
    "write_bare",
]

_BEFORE_PAYLOAD: Final = b'{"payload":"'
_NO_SIGNATURES: Final = b',"signatures":[]}'
_FEW_SEEDS: Final = 40
_FEW_CUSTODIANS: Final = 7
_QUICK_SUITES: Final = frozenset(Suite)


def is_bound(kind: Kind, roster: Roster) -> bool:
    """Whether the new seeds depend on the headers. The plan names the roster, so all participants agree on this."""
    return kind is Kind.ROTATE and bool(roster.cluster_id)


def is_quick(plan: CeremonyPlan) -> bool:
    """Whether a step without signatures takes about as long as a release, and so needs no other thread."""
    quorum = plan.quorum
    return quorum.seed_count <= _FEW_SEEDS and len(quorum.ids) <= _FEW_CUSTODIANS and plan.suite in _QUICK_SUITES


def is_bare(own: bytes) -> bool:
    """Whether an envelope that this custodian made has no signatures."""
    return own.endswith(_NO_SIGNATURES)


def bare(envelope: bytes, payload_type: str) -> bytes:
    """The envelope without its signatures. Raises ``MALFORMED``."""
    return write_bare(peek_payload(envelope, payload_type, "a ceremony's statement"), payload_type)


def write_bare(payload: bytes, payload_type: str) -> bytes:
    """The only form of an envelope without signatures."""
    encoded = binascii.b2a_base64(payload, newline=False)
    return b'%b%b","payloadType":"%b"%b' % (_BEFORE_PAYLOAD, encoded, payload_type.encode(), _NO_SIGNATURES)


def read_bare(envelope: bytes, payload_type: str) -> bytes:
    """The payload, NOT VERIFIED. Only the certificate will show who wrote it."""
    try:
        payload = binascii.a2b_base64(envelope[len(_BEFORE_PAYLOAD) : MAX_ENVELOPE].partition(b'"')[0])
    except binascii.Error:
        raise needs_signatures("an envelope has no payload") from None
    # In another form, the request could not be repeated with signatures.
    if envelope != write_bare(payload, payload_type):
        raise needs_signatures("an envelope has another form")
    return payload


def require_own(own: bytes, payload_type: str, envelopes: Collection[bytes]) -> None:
    """Raises ``SIGNATURE_MISSING`` unless the envelopes include this custodian's own statement."""
    # A coordinator could show all custodians the same keys of its own, and so open their parts.
    if (own if is_bare(own) else bare(own, payload_type)) not in envelopes:
        raise needs_signatures("this custodian's own statement is missing or changed")


@contextlib.contextmanager
def blameless() -> Iterator[None]:
    """A refusal inside names no custodian, because the coordinator could have written any of the statements."""
    try:
        yield
    except (MalformedError, RefusedError):
        raise needs_signatures("they do not pass the checks") from None


def needs_signatures(why: str) -> RefusedError:
    return RefusedError(
        Reason.SIGNATURE_MISSING,
        "this step needs the signatures on the custodians' statements",
        expected="signed statements",
        actual=f"unsigned ones, and {why}",
        next_step="The coordinator repeats the steps with signatures.",
    )
