"""Makes, signs and reads the documents that several operators sign together (docs/spec/bulletin.md)."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from typing import Final, cast

from keyquorum.admin.documents.lineage import NO_LINEAGE, Lineage
from keyquorum.cluster.files.documents import load_document
from keyquorum_core.changes.transfers import KIND as TRANSFER
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity, PublicIdentity, merge
from keyquorum_core.encoding.strict_json import kind_of, loads
from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.joining.register import MAX_AHEAD
from keyquorum_core.operators.bulletin import (
    BULLETIN_TYPES,
    MAX_BULLETIN_ENVELOPE,
    Bulletin,
    BulletinKind,
    peek_bulletin,
    sign_bulletin,
    verify_bulletin,
)
from keyquorum_core.revocations import Revocations, check_dates, require_revocable

_VERSIONS_A_SECOND: Final = 1_000_000

KINDS: Final[Mapping[str, tuple[str, str]]] = {
    "reference-values": ("keyquorum_core.attestation.reference", "REFERENCE_VALUES"),
    "inventory": ("keyquorum_core.attestation.inventory", "INVENTORY"),
    "collateral-signer": ("keyquorum_core.collateral.bundle", "SIGNER"),
    "revocations": ("keyquorum_core.revocations", "REVOCATIONS"),
    "issuers": ("keyquorum_core.workloads", "ISSUERS"),
    "policy": ("keyquorum.admin.policies.sources", "BUNDLE"),
    "export-list": ("keyquorum_core.policy.bundle", "EXPORT"),
    "sanctions-list": ("keyquorum_core.policy.bundle", "SANCTIONS"),
}
"""The kinds of documents. Each has the module and the name of its :class:`BulletinKind`, imported when needed."""


@dataclass(frozen=True, slots=True)
class Trusted:
    """The operators whose signatures count, how many must sign, the cluster, and the current time in unix seconds."""

    operators: Mapping[str, PublicIdentity]
    threshold: int
    cluster: str
    now: int


def kind_named(name: str) -> BulletinKind[object]:
    """The kind with this name. Raises :class:`MalformedError` (``BULLETIN``) if there is none."""
    if name not in KINDS:
        raise MalformedError(
            Reason.BULLETIN, "unknown kind of document", expected=", ".join(sorted(KINDS)), actual=ascii(name[:64])
        )
    module, attribute = KINDS[name]
    return cast("BulletinKind[object]", getattr(import_module(module), attribute))


def make(
    kind: str,
    body: bytes,
    *,
    cluster: str,
    version: int,
    issued_at: int,
    expires_at: int,
    signers: Sequence[Identity],
    lineage: Lineage = NO_LINEAGE,
) -> tuple[Bulletin, bytes]:
    """Make a document with this body (YAML or JSON) and sign it. Returns the document and its envelope.

    Raises :class:`MalformedError` for a body that custodians would refuse, or with an entry that can never match.
    """
    reader = kind_named(kind)
    parsed = load_document(body, f"body of the {kind}", max_bytes=MAX_BULLETIN_ENVELOPE)
    if not isinstance(parsed, dict):
        raise MalformedError(
            Reason.MALFORMED,
            f"the body of the {kind} is not an object",
            expected="object",
            actual=kind_of(parsed),
        )
    bulletin = lineage.place(Bulletin(cluster, kind, version, issued_at, expires_at, _normalised(kind, parsed)))
    bulletin = Bulletin.parse(bulletin.payload())
    _require_effective(reader.read(bulletin))
    return bulletin, sign_bulletin(bulletin, signers)


def _normalised(kind: str, body: dict[str, object]) -> Mapping[str, object]:
    from keyquorum_core.policy.lists import LIST_KINDS
    from keyquorum_core.policy.spelling import normalise_list

    return normalise_list(body, 1).body() if kind in LIST_KINDS.values() else body


def _require_effective(value: object) -> None:
    from keyquorum_core.attestation.reference import ReferenceValues
    from keyquorum_core.policy.bundle import PolicyBundle
    from keyquorum_core.policy.spelling import require_effective

    if isinstance(value, PolicyBundle):
        require_effective(value.policies)
    elif isinstance(value, ReferenceValues):
        value.require_stated()
    elif isinstance(value, Revocations):
        for target, subject in value.revoked:
            require_revocable(target, subject)


def cosign(envelope: bytes, signers: Sequence[Identity]) -> tuple[Bulletin, bytes]:
    """Add signatures to a document. Raises :class:`MalformedError`, and ``NOT_YET_VALID`` for future revocations."""
    bulletin = peek_bulletin(envelope)
    # Nothing could replace the highest version. This bound rises with the clock, so that a next one is always left.
    if bulletin.version > time.time() * _VERSIONS_A_SECOND:
        raise MalformedError(Reason.BULLETIN, f"{bulletin.name} skips too many versions", next_step="Do not sign it.")
    value = (OwnerTransfer if bulletin.kind == TRANSFER else kind_named(bulletin.kind)).read(bulletin)
    if isinstance(value, Revocations):
        check_dates(value, int(time.time()) + MAX_AHEAD)
    merged = merge([envelope, sign_bulletin(bulletin, signers)], bulletin.kind, MAX_BULLETIN_ENVELOPE)
    return bulletin, merged


def renew(
    envelope: bytes,
    by: Trusted,
    *,
    expires_at: int,
    signers: Sequence[Identity],
    cluster_id: str = "",
    begun: bytes = b"",
) -> tuple[Bulletin, bytes]:
    """Make the next version of a document, with the same body, and sign it with ``signers``.

    The signers may be other operators than before. The operators in ``by`` must have signed the current version, which
    may have expired. If that has no cluster id, the next one gets ``cluster_id``. ``begun`` is the next version with
    the signatures of other operators, if they have made it. Its dates count then.

    Raises the errors of :func:`verify_bulletin`, ``BULLETIN`` for a transfer, and ``EXISTS`` if ``begun`` differs.
    """
    known = verify_bulletin(envelope, peek_bulletin(envelope).kind, by.operators, by.threshold, cluster=by.cluster)
    # The coordinator could put a transfer among the files that new operators sign again without reading them.
    if known.kind == TRANSFER:
        step = "If it is still wanted, run `keyquorum identity transfer` again."
        raise MalformedError(Reason.BULLETIN, "a transfer cannot be renewed", next_step=step)
    made = replace(known, version=known.version + 1, issued_at=by.now, expires_at=expires_at, last_moment=0)
    made = Lineage(known.cluster_id or cluster_id, known).place(made)
    if not begun:
        return made, sign_bulletin(made, signers)
    theirs = peek_bulletin(begun)
    made = replace(made, issued_at=theirs.issued_at, expires_at=theirs.expires_at)
    # Another operator could pass off other content, or a much longer time, as the renewal.
    if made.digest != theirs.digest or max(made.issued_at - by.now, made.expires_at - expires_at) > MAX_AHEAD:
        raise StateError(
            Reason.EXISTS,
            "the file for the next version exists, and is not this renewal",
            expected=f"{made.name} with the same content, which expires no later than yours would",
            next_step="Compare both files with `keyquorum bulletin show`, or choose another --out.",
        )
    return made, merge([begun, sign_bulletin(made, signers)], made.kind, MAX_BULLETIN_ENVELOPE)


def read_as[T](kind: BulletinKind[T], data: bytes, trusted: Trusted | None) -> T:
    """Read a file of this kind: a signed document, or only its body in YAML or JSON.

    With ``trusted``, the file must be a signed document, and its signatures are verified. Without it, nothing is
    verified. Raises :class:`MalformedError`, and :class:`RefusedError` if the signatures are not sufficient.
    """
    if _is_envelope(data):
        if trusted is None:
            bulletin = peek_bulletin(data)
        else:
            bulletin = verify_bulletin(data, kind.name, trusted.operators, trusted.threshold, cluster=trusted.cluster)
            bulletin.check_time(trusted.now)
    else:
        if trusted is not None:
            raise MalformedError(
                Reason.SIGNATURE_MISSING,
                f"the {kind.name} are not signed",
                expected=f"a document signed by {trusted.threshold} operators",
                actual="a body without signatures",
            )
        parsed = load_document(data, kind.name, max_bytes=MAX_BULLETIN_ENVELOPE)
        if not isinstance(parsed, dict):
            raise MalformedError(Reason.MALFORMED, f"the {kind.name} are not an object", actual=kind_of(parsed))
        bulletin = Bulletin("unsigned", kind.name, 1, 0, 1, parsed)
        bulletin = Bulletin.parse(bulletin.payload())
    if bulletin.kind != kind.name:
        raise MalformedError(
            Reason.BULLETIN, "this is a document of another kind", expected=kind.name, actual=bulletin.kind
        )
    return kind.read(bulletin)


def _is_envelope(data: bytes) -> bool:
    try:
        parsed = loads(data, "document", max_bytes=MAX_BULLETIN_ENVELOPE)
    except MalformedError:
        return False
    return isinstance(parsed, dict) and parsed.get("payloadType") in BULLETIN_TYPES
