"""Fetches the operators' revocation document, makes its next version, and sends it to the coordinator.

docs/spec/revocations.md describes the document. An operator signs the whole list each time. So the current document is
verified first: the coordinator must not be able to add entries. The client cannot tell whether the coordinator sent the
newest version; only custodians can.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from keyquorum.connection import Connection
from keyquorum.profile import Profile
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin, verify_bulletin
from keyquorum_core.revocations import NOTHING, REVOCATIONS, Revocation, Revocations, check_follows
from keyquorum_protos.v1 import coordinator_pb2 as pb

__all__ = ["CustodianHas", "Held", "fetch", "hand_over", "open_revocations", "successor"]


@dataclass(frozen=True, slots=True)
class CustodianHas:
    """The version of the document that a custodian has, as the coordinator reports it (0 for none).

    ``problem`` is the reason why the custodian lacks the current version.
    """

    custodian: str
    version: int
    digest: str
    problem: str

    def as_dict(self) -> dict[str, object]:
        return {
            "custodian": self.custodian,
            "version": self.version,
            "digest": self.digest,
            "problem": self.problem,
        }


@dataclass(frozen=True, slots=True)
class Held:
    """The coordinator's current revocation document, verified, or None if it has none.

    ``custodians`` and ``jobs`` are what the coordinator reports.
    """

    document: Bulletin | None
    custodians: tuple[CustodianHas, ...]
    jobs: tuple[str, ...] = ()
    """Jobs that ended or lost their worker because of the document that was just sent."""

    @property
    def revocations(self) -> Revocations:
        return Revocations.read(self.document) if self.document is not None else NOTHING


def open_revocations(envelope: bytes, profile: Profile) -> Bulletin:
    """Verify a revocation document: enough operators of the pinned roster must have signed it. It may have expired.

    Raises :class:`MalformedError` and :class:`RefusedError`.
    """
    bulletin = verify_bulletin(
        envelope,
        REVOCATIONS.name,
        profile.roster.operator_identities(),
        profile.roster.operator_threshold,
        cluster=profile.cluster,
    )
    Revocations.read(bulletin)
    return bulletin


def successor(
    previous: Bulletin | None,
    cluster: str,
    entry: Revocation,
    *,
    lift: bool,
    now: int,
    expires_at: int,
    signers: Sequence[Identity],
) -> tuple[Bulletin, bytes]:
    """Make and sign the next version of the document. It revokes ``entry``, or lifts its revocation.

    Raises :class:`StateError`: ``EXISTS`` if ``entry`` is revoked already, ``NOT_FOUND`` if there is no revocation to
    lift. Raises :class:`MalformedError` for an entry that custodians would refuse.
    """
    before = Revocations.read(previous) if previous is not None else NOTHING
    revoked, lifted = dict(before.revoked), dict(before.lifted)
    if lift and entry.name not in revoked:
        raise StateError(Reason.NOT_FOUND, f"this {entry.target} is not revoked", actual=entry.subject[:200])
    if not lift and entry.name in revoked:
        raise StateError(
            Reason.EXISTS,
            f"this {entry.target} is revoked already",
            actual=f"{entry.subject[:200]}: {revoked[entry.name].reason}",
        )
    revoked.pop(entry.name, None)
    lifted.pop(entry.name, None)
    (lifted if lift else revoked)[entry.name] = entry
    body: dict[str, object] = {
        "revoked": [each.as_json() for _, each in sorted(revoked.items())],
        "lifted": [each.as_json() for _, each in sorted(lifted.items())],
    }
    version = previous.version + 1 if previous is not None else 1
    bulletin = Bulletin.parse(Bulletin(cluster, REVOCATIONS.name, version, now, expires_at, body).payload())
    check_follows(before, Revocations.read(bulletin))
    return bulletin, sign_bulletin(bulletin, signers)


async def fetch(connection: Connection, profile: Profile) -> Held:
    """Fetch the coordinator's current document. Raises the errors of :func:`open_revocations`."""
    found = await connection.unary(connection.revocations.Get, pb.GetRevocationsRequest())
    return _held(found, await _document(found, profile))


async def hand_over(connection: Connection, profile: Profile, envelope: bytes) -> Held:
    """Send the document to the coordinator, which stores it, applies it and sends it to the custodians.

    Raises the coordinator's error if it refuses the document, and :class:`MalformedError` (``BULLETIN``) if it answers
    with another one.
    """
    sent = await asyncio.to_thread(open_revocations, envelope, profile)
    request = pb.AcceptRevocationsRequest(document=envelope)
    found = await connection.unary(connection.revocations.Accept, request)
    held = _held(found, sent if found.document == envelope else await _document(found, profile))
    if held.document is None or held.document.digest != sent.digest:
        raise MalformedError(
            Reason.BULLETIN,
            "the coordinator answered with another document than the one that was sent",
            expected=sent.digest,
            actual=held.document.digest if held.document is not None else "none",
            next_step="Give the file to each custodian's operator: `keyquorum-custodian revoke FILE --dir DIR`.",
        )
    return held


async def _document(found: pb.RevocationsState, profile: Profile) -> Bulletin | None:
    return await asyncio.to_thread(open_revocations, found.document, profile) if found.document else None


def _held(found: pb.RevocationsState, document: Bulletin | None) -> Held:
    return Held(
        document,
        tuple(
            CustodianHas(each.custodian[:32], each.version, each.digest[:64], each.problem[:400])
            for each in found.custodians[:256]
        ),
        tuple(job[:26] for job in found.jobs),
    )
