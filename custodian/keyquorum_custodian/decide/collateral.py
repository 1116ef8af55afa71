"""Whose bundle of the vendors' revocations this custodian stores (docs/spec/collateral.md).

Invariant: a signer counts only if its appointment is decided, and no view has another one that was never replaced.
"""

from __future__ import annotations

from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.collateral.bundle import SIGNER
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_custodian.decide.views import Views


def appointment_in(views: Views) -> InForce | None:
    """The appointment that no log has replaced, whatever its version. Raises ``ROLLBACK`` if the logs disagree."""
    topic = Topic(SIGNER.name)
    if not (found := views.entries(topic)):
        return None
    replaced = {each.digest for log, _ in views.newest.log.logs() for each in log.all_of(topic)[:-1]}
    standing = {each.digest: each for each in found if each.digest not in replaced}
    # A continuation could lose an appointment, and take a stolen signer's withheld one in its place.
    if len(standing) != 1:
        raise RefusedError(
            Reason.ROLLBACK, "a lost ledger has another collateral signer, so the operators must appoint one again"
        )
    return next(iter(standing.values()))


def committed_appointment(views: Views) -> InForce | None:
    """As :func:`appointment_in`. Raises ``LEDGER_UNWITNESSED`` until it is decided: a stored bundle outlasts a fork."""
    appointed = appointment_in(views)
    decided = views.newest.decided(Topic(SIGNER.name))
    if appointed is not None and (decided is None or decided.digest != appointed.digest):
        raise UnavailableError(
            Reason.LEDGER_UNWITNESSED,
            "the appointment of the collateral signer is not committed yet",
            next_step="Bring the missing custodians back. If a successor ledger has lost the appointment,"
            " sign a new one.",
        )
    return appointed
