"""Decides who may sign the bundle of the hardware vendors' revocations (docs/spec/collateral.md).

Invariant: a signer is accepted only if its appointment is committed, and no view contains another appointment that was
never replaced.
"""

from __future__ import annotations

from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.collateral.bundle import SIGNER
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_custodian.decide.views import Views


def appointment_in(views: Views) -> InForce | None:
    """Return the appointment that no log has replaced, whatever its version.

    Raises ``ROLLBACK`` if the logs disagree.
    """
    topic = Topic(SIGNER.name)
    if not (appointments := views.entries(topic)):
        return None
    replaced = {appointment.digest for log, _ in views.newest.log.logs() for appointment in log.all_of(topic)[:-1]}
    standing = {appointment.digest: appointment for appointment in appointments if appointment.digest not in replaced}
    # A successor ledger could lose an appointment, and contain the withheld appointment of a stolen key in its place.
    if len(standing) != 1:
        raise RefusedError(
            Reason.ROLLBACK, "a lost ledger has another collateral signer, so the operators must appoint one again"
        )
    return next(iter(standing.values()))


def committed_appointment(views: Views) -> InForce | None:
    """Like :func:`appointment_in`, but raise ``LEDGER_UNWITNESSED`` until the appointment is committed, because a
    stored bundle would outlast a fork.
    """
    appointed = appointment_in(views)
    committed = views.newest.committed(Topic(SIGNER.name))
    if appointed is not None and (committed is None or committed.digest != appointed.digest):
        raise UnavailableError(
            Reason.LEDGER_UNWITNESSED,
            "the appointment of the collateral signer is not committed yet",
            next_step="Bring the missing custodians back. If a successor ledger has lost the appointment,"
            " sign a new one.",
        )
    return appointed
