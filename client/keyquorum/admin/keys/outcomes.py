"""Asks the custodians what became of a ceremony. The coordinator could hold back, repeat or invent an outcome."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import cached_property

from keyquorum.cluster.change_outcomes import CommandReport, RequiredOutcome, in_words, newest_outcome
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.held_epochs import require_held
from keyquorum.cluster.keys import KeyRecord, all_as_stated, get_key, open_certificate
from keyquorum.cluster.profile import Profile
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.ceremony.plan import (
    CeremonyPlan,
)
from keyquorum_core.changes.cancellations import COMPLETED, Cancellation, ceremony_topic
from keyquorum_core.changes.epochs import ERASED, epoch_topic
from keyquorum_core.changes.statement import Question
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import StateResponse
from keyquorum_runtime.rpc.unverified import UnverifiedValue, as_unverified, to_verify

_EARLY_SECONDS = 10.0
_CANCELLED_ANYWAY = (
    "The ledger has cancelled the ceremony anyway, so it can no longer create or erase an epoch. Check the key with"
    " `keyquorum key show`."
)


class NewEpoch:
    """Confirms the epoch of one order. A question goes with the order, and custodians answer it as they activate it."""

    def __init__(self, connection: ClientConnection, profile: Profile) -> None:
        self._connection = connection
        self._profile = profile
        self._asked = time.monotonic()
        self._opened: tuple[bytes, EpochCertificate] | None = None
        self._stated = ""

    @cached_property
    def _question(self) -> Question:
        return ClusterChanges(self._connection, self._profile).early_question()

    def ask_with(self, request: pb.RunCeremonyRequest) -> None:
        """Add the question to the order."""
        request.nonce, request.history = self._question.nonce, self._question.history

    def open(self, certificate: bytes) -> EpochCertificate:
        """:func:`open_certificate`. Three reports bring the same one."""
        if self._opened is None or self._opened[0] != certificate:
            self._opened = certificate, open_certificate(certificate, self._profile)
        return self._opened[1]

    async def take(self, claimed: UnverifiedValue[pb.CeremonyEvent]) -> None:
        """Verify the certificate and the statements in a report of the running ceremony."""
        if not self._is_fresh():
            return
        event = to_verify(claimed)
        with suppress(KeyquorumError):  # then the custodians are asked again
            digest = self.open(event.certificate).digest
            # The certificate first comes alone, so that it is verified while the ledger decides.
            if event.statements and await ClusterChanges(self._connection, self._profile).in_force(
                self._question, digest, as_unverified(StateResponse(statements=event.statements))
            ):
                self._stated = digest

    async def confirm(self, made: EpochCertificate, record: KeyRecord, *, may_be_repeated: bool) -> KeyRecord:
        """The record in its present state. Raises ``LEDGER_UNWITNESSED`` unless the certificate is decided."""
        plan = made.plan
        # The coordinator could keep the complete certificate from the custodians.
        if self._has_confirmed(made.digest):
            self._profile.note_end(plan.key_id, plan.epoch - 1, plan.roster_digest)
        else:
            await self._require_committed(made)
        # An order can be sent again, and the coordinator can hold the outcome back, until the epoch is retired.
        if may_be_repeated or not self._has_confirmed(made.digest):
            try:
                (record,) = await all_as_stated(self._connection, self._profile, [record])
            except KeyquorumError as error:
                error.message = f"epoch {plan.epoch} is committed, but its present state is not known: {error.message}"
                error.next_step = f"Do not order it again. Run `keyquorum key show {plan.key_id}`."
                raise
        return record

    def _has_confirmed(self, digest: str) -> bool:
        """Whether all custodians have just stated that this certificate is in force."""
        return digest == self._stated and self._is_fresh()

    def _is_fresh(self) -> bool:
        # The coordinator could keep the statements or the outcome back, until the roster or the key has changed.
        return time.monotonic() - self._asked <= _EARLY_SECONDS

    async def _require_committed(self, made: EpochCertificate) -> None:
        """Raise ``LEDGER_UNWITNESSED`` unless a quorum states that the certificate is decided."""
        plan = made.plan
        step = f"Do not rely on it until `keyquorum key show {plan.key_id}` shows it as active."
        try:
            statements = (await ClusterChanges(self._connection, self._profile).ask([], [made.digest])).statements
        except UnavailableError as error:
            error.message = f"the outcome of ceremony {plan.ceremony_id} is not known yet: {error.message}"
            error.next_step = step
            raise
        with CommandReport(RequiredOutcome.DECISION, step, reason=Reason.LEDGER_UNWITNESSED) as report:
            report.take(statements, made.digest, f"epoch {plan.epoch} of key {plan.key_id}")
        self._profile.note_end(plan.key_id, plan.epoch - 1, statements.roster)


class Outcomes:
    """Confirms repairs, destructions and cancellations."""

    def __init__(self, connection: ClientConnection, profile: Profile) -> None:
        self._connection = connection
        self._profile = profile

    async def require_rebuilt(self, plan: CeremonyPlan) -> None:
        """Raises ``STATE`` unless the repaired custodian states now that it has its seeds."""
        await require_held(self._connection, self._profile, plan.target, plan.key_id, plan.epoch)

    async def explain_failed_destruction(self, plan: CeremonyPlan, error: KeyquorumError) -> None:
        """Raise ``NO_QUORUM`` if the erasure is decided all the same. Otherwise add to ``error`` how to prevent it."""
        decided = await self._erasure_committed(plan)
        if decided is not None:
            await self.note_erasure(plan)
            raise decided from None
        # The id must not come from the coordinator, which could name a decoy.
        cancel = f"To be sure that it never happens, run `keyquorum key cancel {plan.ceremony_id}`."
        error.next_step = f"{error.next_step.rstrip('.')}. {cancel}" if error.next_step else cancel

    async def note_erasure(self, plan: CeremonyPlan) -> None:
        """End this client's kept keys of an erased epoch. No one could open what they encrypt."""
        # An epoch that was never imported can have a higher number than the newest one, which must stay usable.
        if self._profile.has_ended(plan.key_id, plan.epoch - 1):
            self._profile.note_end(plan.key_id, plan.epoch, plan.roster_digest)
            return
        with suppress(KeyquorumError):  # the look-up notes what a quorum states
            await get_key(self._connection, self._profile, plan.key_id, plan.epoch)

    async def _erasure_committed(self, plan: CeremonyPlan) -> KeyquorumError | None:
        """The error for a destruction without all receipts, if a quorum states that it is decided all the same."""
        topic, changes = epoch_topic(plan.key_id, plan.epoch), ClusterChanges(self._connection, self._profile)
        with suppress(KeyquorumError):
            own = ceremony_topic(plan.ceremony_id)
            stated = (await changes.ask([topic], warns=False)).statements.committed(topic)
            if stated.value == ERASED:
                statements = (await changes.ask([topic, own], [stated.digest])).statements
                # Custodians do not carry out an earlier erasure by policy if they keep a notice from a lost log.
                is_spared = any(stated.digest in each.held_back for each in statements.valid.values())
                if is_spared and own.read(statements.committed(own)) != COMPLETED:
                    return None
                found = newest_outcome(statements, stated.digest)
                return UnavailableError(
                    Reason.NO_QUORUM,
                    f"receipts are missing, but the erasure of {plan.key_id} epoch {plan.epoch} {in_words(found)}",
                    next_step="Each custodian erases the epoch as soon as it reads the ledger. Nothing can undo that.",
                    details=dict(found.missing),
                )
        return None

    async def explain_failed_cancel(
        self, ceremony_id: str, operator: Identity, now: int, error: KeyquorumError
    ) -> None:
        """Cancel a ceremony in the ledger although the coordinator has refused, and say so in its ``error``."""
        # The coordinator can lose a ceremony for which custodians have open consents, or falsely call it too late.
        await self.cancel(ceremony_id, operator, now)
        if error.reason is Reason.NOT_FOUND:
            error.next_step = "The ledger has cancelled this id. If you mistyped it, your ceremony goes on."
        else:
            error.next_step = _CANCELLED_ANYWAY

    async def cancel(self, ceremony_id: str, operator: Identity, now: int) -> None:
        """Cancel a ceremony in the ledger.

        Raises ``STATE`` if the outcome came first, and ``LEDGER_UNWITNESSED`` while that is not known."""
        changes, cancellation = ClusterChanges(self._connection, self._profile), Cancellation(ceremony_id)
        signed = cancellation.sign(operator, self._profile.roster, now)
        what = f"the cancellation of ceremony {ceremony_id}"
        step = "Cancel it again when the custodians are back. Until then, the coordinator could complete it."
        too_late = StateError(Reason.STATE, f"ceremony {ceremony_id} can no longer be cancelled", actual=COMPLETED)
        try:
            with CommandReport(RequiredOutcome.DECISION, step, warns=False, reason=Reason.LEDGER_UNWITNESSED) as report:
                if (await report.enter(changes, signed, what, restricts=True)).reached(RequiredOutcome.DECISION):
                    return
                # If only a fork has the outcome, the operator must not give up.
                stated = (await changes.read([cancellation.topic])).statements.committed(cancellation.topic)
                if stated.value == COMPLETED:
                    raise too_late
        except KeyquorumError as error:
            if error is not too_late:  # the coordinator's own advice could say that nothing more is needed
                error.next_step = step
            raise
