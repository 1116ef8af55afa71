"""Keeps an operator from signing a second roster of one version. Custodians that install different ones stop."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from keyquorum.cluster.profile import load_profile
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.joining.documents import ROSTER, Document
from keyquorum_core.joining.register import Register
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.joining.memory import JoiningStore


def require_first_of_version(profile: Path, roster: Roster, signers: Collection[PublicIdentity]) -> None:
    """Checks ``roster`` with the profile and its inbox, if they exist. It needs no network.

    Raises :class:`RefusedError` (``ROSTER``) if another roster of this version is complete, or if one of the
    ``signers`` has signed one that others can still complete."""
    _require_open_in_profile(profile, roster)
    memory = JoiningStore(profile.parent)
    if not memory.begun or memory.request.role != "operator":
        return
    known = memory.learn()
    if roster.previous not in {document.digest for document in known.chain}:  # the key also serves another cluster
        return
    require_open_version(known, roster)
    for other in known.proposals:
        is_rival = other.kind == ROSTER and other.version == roster.version and other.digest != roster.digest
        if is_rival and other.signers & set(signers) and memory.get(f"decision {other.digest}") != b"refused":
            raise second_roster(other)


def require_open_at_custodians(profile: Path, roster: Roster) -> None:
    """Raises :class:`RefusedError` (``ROSTER``) if a quorum states that another roster has this version.

    Without an answer it passes, because operators must be able to sign the roster that ends an outage."""
    from keyquorum.admin.proposals.custodians import newest_roster

    stated = newest_roster(profile, roster) if roster.first_roster else None
    _require_open_in_profile(profile, roster)  # the question has made it follow the custodians
    if stated is not None and stated.version == roster.version and stated.digest != roster.digest:
        raise _is_taken(roster)


def require_open_version(known: Register, roster: Roster) -> None:
    """A complete roster ends all proposals of its version, and so the memory of who has signed them."""
    is_known = any(document.digest == roster.digest for document in known.chain)
    if not is_known and known.chain and roster.version <= known.chain[-1].version:
        raise _is_taken(roster)


def second_roster(other: Document) -> RefusedError:
    return RefusedError(
        Reason.ROSTER,
        f"you have signed another {other.title}, and others can still complete it",
        next_step="Make sure by telephone that no other operator signs it. Then run "
        f"`keyquorum sign {other.digest} --refuse REASON`.",
    )


def _require_open_in_profile(profile: Path, roster: Roster) -> None:
    earlier: Collection[str] = ()
    with suppress(KeyquorumError):  # a machine that only signs has no profile
        pinned = load_profile(profile, expired=True)
        earlier = () if pinned.roster.digest == roster.digest else pinned.earlier
    if roster.previous in earlier and roster.digest not in earlier:
        raise _is_taken(roster)


def _is_taken(roster: Roster) -> RefusedError:
    return RefusedError(
        Reason.ROSTER,
        f"another roster, version {roster.version} is complete already",
        next_step="Run `keyquorum sign --all` or `keyquorum roster follow`, so that your profile follows it. Then make"
        " your change again, as a successor of that roster.",
    )
