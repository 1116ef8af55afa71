"""Finds out which subject an operator means (docs/spec/revocations.md, "Naming a subject").

A revocation of the wrong subject looks like a success, and stops no one. So a name or a shortened digest counts only if
a quorum states its meaning, or if it can be checked here.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

from keyquorum.cluster.files.keyfiles import read_public_keys
from keyquorum.cluster.profile import Profile
from keyquorum.cluster.session import Session
from keyquorum_core.changes.agreement import Statements
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.revocations import TARGETS, Revocations
from keyquorum_core.subjects import MAX_FOUND, MAX_TEXT, Known, find, is_beginning, plain
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.claimed import to_verify

__all__ = ["known_here", "known_owners", "require_exact", "resolve", "typed"]

_LOG = logging.getLogger("keyquorum")


def typed(target: str, text: str) -> str:
    """The text as custodians are asked about it. An owner's public key file becomes its fingerprint."""
    if target == "owner" and text.endswith(".json"):
        return read_public_keys(Path(text)).identity.fingerprint
    found = plain(target, text)
    if not 0 < len(found) <= MAX_TEXT or not found.isprintable():
        raise MalformedError(Reason.MALFORMED, f"this cannot name a {target}", expected=f"1 to {MAX_TEXT} characters")
    return found


def known_here(profile: Profile, listed: Revocations, target: str, text: str) -> tuple[str, ...]:
    """What the text means by the profile's rosters, and by the entries of the verified list."""
    known = [Known(subject) for kind, subject in (*listed.revoked, *listed.lifted) if kind == target]
    if target == "roster":
        known += [Known(each.digest, (str(each.version),)) for each in (profile.roster, *profile.earlier.values())]
    return _unambiguous(target, text, find(text, known))


def require_exact(target: str, text: str, why: str) -> tuple[str, ...]:
    """The text itself, for a subject that cannot be looked up. Raises ``MALFORMED`` unless it has the list's form."""
    if not TARGETS[target].fullmatch(text):
        raise MalformedError(
            Reason.MALFORMED,
            f"{text} cannot be looked up, because {why}",
            next_step=f"Give the {target} in full; see `keyquorum revoke {target} --help`.",
        )
    hint = " The ledger's owner_sha256 is not the fingerprint." if target == "owner" else ""
    _LOG.warning("warning: no one has confirmed that this %s exists, because %s.%s", target, why, hint)
    return (text,)


async def resolve(session: Session, target: str, text: str) -> tuple[str, ...]:
    """The subjects that a text from :func:`typed` means. Only a name, such as that of a machine, can mean several.

    Raises ``NOT_FOUND`` if no one knows it, and ``MALFORMED`` if it is ambiguous or cannot be looked up.
    """
    changes, asked = session.changes("operator"), f"{target} {text}"
    statements = None if changes is None else await changes.about_subject(asked)
    stated = _stated(statements, asked)
    if stated:
        return _unambiguous(target, text, stated)
    # One custodian can have a policy or a quarantine of its own.
    if statements is not None and any(text in each.subjects for each in statements.valid.values()):
        return (text,)
    said = await _ask_coordinator(session, target, text)
    owners = _owners_in(said)
    # An identity proves its own digests, but not its name.
    if checked := find(text, (Known.owner(identity) for _, identity in owners)):
        return _unambiguous(target, text, checked)
    if said.known and TARGETS[target].fullmatch(text):
        return (text,)
    if named := sorted({identity.fingerprint for name, identity in owners if name == text}):
        raise StateError(
            Reason.NOT_FOUND,
            f"no quorum of custodians states who {text} is now",
            next_step=f"Give the public key file, or the fingerprint. The coordinator knows: {', '.join(named)}",
        )
    if stated is None:  # a revocation must be possible while custodians are away
        why = "no quorum of custodians agrees on it" if changes else "the roster names no oldest release"
        return require_exact(target, text, why)
    raise StateError(
        Reason.NOT_FOUND,
        f"no custodian knows this {target}, and neither does the coordinator",
        actual=text,
        next_step=f"See `keyquorum revoke {target} --help`. To revoke it in advance, give it in full with --unknown.",
    )


async def known_owners(session: Session, text: str) -> list[tuple[str, PublicIdentity]]:
    """The identities that the coordinator knows by this name or digest. Their names are NOT VERIFIED."""
    found = _owners_in(await _ask_coordinator(session, "owner", text))
    return [(name, identity) for name, identity in found if Known.owner(identity, name).matches(text)]


def _owners_in(said: pb.FindSubjectResponse) -> list[tuple[str, PublicIdentity]]:
    return [(each.name, PublicIdentity.from_bytes(each.identity)) for each in said.owners[:MAX_FOUND]]


def _stated(statements: Statements | None, asked: str) -> tuple[str, ...] | None:
    if statements is not None:
        with suppress(UnavailableError):
            return statements.agreed(asked, lambda each: each.subjects)
    return None


async def _ask_coordinator(session: Session, target: str, text: str) -> pb.FindSubjectResponse:
    connection = session.connection("operator")
    try:
        return to_verify(
            await connection.unary(connection.revocations.Find, pb.FindSubjectRequest(target=target, text=text))
        )
    except KeyquorumError as error:
        if error.reason is not Reason.UNSUPPORTED:  # a coordinator of release 0.2
            raise
        return pb.FindSubjectResponse()


def _unambiguous(target: str, text: str, found: tuple[str, ...]) -> tuple[str, ...]:
    if len(found) > 1 and (target not in ("hardware", "measurement") or is_beginning(text.rpartition(":")[2])):
        raise MalformedError(
            Reason.MALFORMED, f"{text} fits several subjects", actual=", ".join(found[:4]), next_step="Give it in full."
        )
    return found
