"""Checks the operators' two documents for a *revocation* drill: the first revokes the drill's owner, the second lifts
it."""

from __future__ import annotations

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.revocations import Revocations

__all__ = ["check_documents", "missing"]


def check_documents(current: Revocations, revoke: Revocations, lift: Revocations, fingerprint: str) -> None:
    """Check that ``revoke`` only adds the owner with this fingerprint to the revocations, and that ``lift`` only
    removes it.

    Raises :class:`RefusedError` (``BULLETIN``) if they change anything else."""
    name = ("owner", fingerprint)
    others = dict(current.revoked)
    wanted = (
        ("the first document's version", current.version + 1, revoke.version),
        ("the second document's version", current.version + 2, lift.version),
        ("whether the first document revokes the drill's owner", True, name in revoke.revoked),
        ("what else the first document revokes", others, {k: v for k, v in revoke.revoked.items() if k != name}),
        ("what is revoked after the second document", others, dict(lift.revoked)),
        ("whether the drill's owner is already revoked", False, name in current.revoked),
    )
    for what, expected, actual in wanted:
        if expected != actual:
            raise RefusedError(
                Reason.BULLETIN,
                f"the documents for this drill are wrong: {what}",
                expected=str(expected)[:200],
                actual=str(actual)[:200],
                next_step="Run the drill again: the client then makes both documents from the revocations in force",
            )


def missing() -> RefusedError:
    """The error for a revocation drill without the operators' documents."""
    return RefusedError(
        Reason.SIGNATURE_MISSING,
        "a revocation drill needs two documents that operators have signed",
        expected="documents that revoke the drill's owner and lift the revocation",
        next_step="Run `keyquorum drill run revocation`. If several operators must sign, begin with `drill prepare`",
    )
