"""Checks every ceremony message to this custodian, and passes it to the module for its kind of ceremony.

These modules are :mod:`make`, :mod:`rebuild` and :mod:`destroy`. :mod:`keyquorum_core.ceremony.states` has the table of
allowed state changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from weakref import WeakValueDictionary

from keyquorum_core.ceremony.parts import SealedPart
from keyquorum_core.ceremony.plan import SHORT_PLAN, CeremonyPlan, OrderedPlan
from keyquorum_core.ceremony.states import MAKING, PLAN_LIFETIME, REBUILDING, CeremonyKind, CeremonyState, CeremonyStep
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.operators.succession import MAX_EARLIER, earlier_rosters
from keyquorum_custodian.ceremonies.context import CeremonyContext, another_request, check_move, wrong_state
from keyquorum_custodian.ceremonies.destroy import DestroyParticipant
from keyquorum_custodian.ceremonies.make import MakeParticipant, ShareStepAnswer
from keyquorum_custodian.ceremonies.preview import as_of_now, asked_by, difference
from keyquorum_custodian.ceremonies.rebuild import RebuildParticipant
from keyquorum_custodian.config import AUTOMATIC
from keyquorum_custodian.decide.ceremonies.approval import follows_roster, needed_approval
from keyquorum_custodian.decide.ceremonies.context import Offload
from keyquorum_custodian.decide.ceremonies.newcomers import newcomers
from keyquorum_custodian.decide.ceremonies.policy import OwnPolicy
from keyquorum_custodian.decide.ceremonies.steps import check_plan_now, check_standing, permit_step
from keyquorum_custodian.decide.records import CeremonyRecordRow
from keyquorum_custodian.decide.release.policy import Policies
from keyquorum_custodian.offload import at_once, on_the_spot
from keyquorum_custodian.trust.approvals import AdminApprovals


@dataclass(frozen=True, slots=True)
class Proposed:
    """The answer to *propose*.

    ``statement`` is a signed statement (DSSE envelope). It depends on the kind of ceremony:

    - *generate*, *rotate*: this custodian's ceremony key
    - *repair*, *replace*: the target's request; empty from co-holders
    - *destroy*: this custodian's consent

    ``went_by`` is for *generate* and *rotate*, after *share*: the custodians that take part.
    """

    ceremony_id: str
    statement: bytes = b""
    went_by: tuple[str, ...] = ()


class Steps:
    """The steps of all ceremonies, as coroutines. Releases can run while a step waits for ``seat.work``.

    Used from the keystore's thread. Only one step for a key runs at a time. The ledger does not wait for its turn, so
    a step repeats checks after each wait (:meth:`_rechecking`).

    Every message is checked against the current roster, date, keystore, policies of this custodian and approval of its
    operator. A repeated request gets the stored answer, as long as the roster is the same.
    """

    def __init__(self, context: CeremonyContext, approvals: AdminApprovals, own_policy: OwnPolicy) -> None:
        self._context = context
        self._keystore = context.keystore
        self._approvals = approvals
        self._own_policy = own_policy
        self._rebuilding = RebuildParticipant(context)
        self._destroying = DestroyParticipant(context)
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def _turn(self, key_id: str) -> asyncio.Lock:
        lock = self._turns.get(key_id)
        if lock is None:
            lock = self._turns[key_id] = asyncio.Lock()
        return lock

    def _rechecking(self, plan: CeremonyPlan, signers: Sequence[str]) -> CeremonyContext:
        """The context for a step of a checked and approved plan. Its ``work`` raises once the plan is stopped."""
        context = self._context
        changes = context.changes
        permit = permit_step(context, plan)

        async def work[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
            before = changes.history, changes.committed_size
            result = await context.work(function, *args, **kwargs)
            # The view could have become too old. This comes first, because it can accept a new log.
            permit_step(context, plan)  # check
            # The coordinator could keep the thread busy until the target's keys are replaced, or the plan is cancelled.
            check_standing(context, plan, known=True)
            if (changes.history, changes.committed_size) != before:
                # A certificate does not name the policy, so it would count under a stricter one.
                self._own_policy.check(plan, signers)
            return result

        return replace(context, work=work, permit=permit)

    # -- propose ---------------------------------------------------------------------------------------------------

    async def propose(self, envelope: bytes, certificate: bytes = b"", rosters: Sequence[bytes] = ()) -> Proposed:
        """Take part in the ceremony of a signed plan, or raise the reason against it.

        *repair* and *replace* need two more arguments. ``certificate`` is the envelope of the epoch certificate that
        the plan names. ``rosters`` are envelopes of earlier rosters, back to the one that the epoch was certified
        under.

        Raises:

        - ``SIGNATURE…``
        - ``CEREMONY``: the plan is for another cluster, roster, quorum or certificate, or the id belongs to another
          plan
        - ``ROSTER``: this custodian has not installed the ledger's newest roster
        - ``EXPIRED``, ``REVOKED``: its roster or its policies have ended
        - ``LEDGER_…``: this custodian could have missed a change
        - ``STALE``: the plan is too old
        - ``APPROVAL``: the plan waits for this custodian's admin, or the operator rejected it
        - ``POLICY``: this custodian's own policies do not permit the plan
        - ``UNSUPPORTED``: this custodian does not support the suite
        - ``EXISTS``, or ``KEY_STATE``: the epoch is destroyed, or this custodian is stale
        - ``RESTORED``: this custodian was restored from a backup, and may not act yet
        - ``STATE``: the ceremony is cancelled, or it is too early for it
        - ``STORAGE``
        """
        # With an old backup, this custodian could sign a second certificate for one epoch.
        self._context.restore_state.require_proved()
        work = on_the_spot if len(envelope) <= SHORT_PLAN else self._context.work
        ordered = await work(self._context.open_plan, envelope)
        async with self._turn(ordered.plan.key_id):
            return await self._propose(ordered, certificate, rosters)

    async def _propose(self, ordered: OrderedPlan, certificate: bytes, rosters: Sequence[bytes]) -> Proposed:
        plan = ordered.plan
        row = self._keystore.ceremony(plan.ceremony_id)
        if row is not None:
            # A coordinator could use the approval of one plan for another plan with the same id.
            if row.plan != ordered.payload:
                raise another_request(
                    row,
                    CeremonyStep.PROPOSE,
                    hashlib.sha256(row.plan).digest(),
                    hashlib.sha256(ordered.payload).digest(),
                )
            if row.state is CeremonyState.CANCELLED:
                raise wrong_state(row, CeremonyState.PROPOSED)
            stored = self._keystore.answer(plan.ceremony_id, CeremonyStep.PROPOSE)
            if stored is not None:
                return await self._proposed_before(row, stored[1])
        if rosters:
            self._learn_rosters(rosters)
        if plan.kind in MAKING and row is None:
            self._cancel_dead_rival(plan)
        await check_plan_now(self._context, self._own_policy, plan, ordered.signers, certificate, known=row is not None)
        fresh = row is None
        # Seeds are stored under this id. A custodian that was absent, restored or replaced has no row with it.
        if fresh and self._is_used(plan):
            raise RefusedError(Reason.CEREMONY, "another ceremony has had this id", actual=plan.ceremony_id)
        await self._require_approval(plan, _row(ordered, CeremonyState.PENDING), fresh=fresh)
        row, context = _row(ordered, CeremonyState.PROPOSED), self._rechecking(plan, ordered.signers)
        if plan.kind in MAKING:
            answer = await MakeParticipant(context).propose(row, plan, fresh=fresh)
        elif plan.kind in REBUILDING:
            answer = await RebuildParticipant(context).propose(row, plan, fresh=fresh)
        else:
            answer = self._destroying.propose(row, plan, fresh=fresh)
        return Proposed(plan.ceremony_id, answer)

    def _cancel_dead_rival(self, plan: CeremonyPlan) -> None:
        """An open ceremony keeps its epoch number. A coordinator that has no record of it would never cancel it."""
        rival = self._keystore.live_ceremony(plan.key_id, plan.epoch)
        if rival is None or rival.state in (CeremonyState.CONFIRMED, CeremonyState.ACTIVE):
            return
        context, old = self._context, CeremonyPlan.parse(rival.plan)
        has_ended = any(context.endings(old.ceremony_id))
        if has_ended or old.roster_digest != context.roster_digest or old.created_at + PLAN_LIFETIME < context.now():
            self._cancel(rival, "its plan has expired")

    def _is_used(self, plan: CeremonyPlan) -> bool:
        # A restored custodian can still be asked for the receipt of a complete erasure.
        is_completed = plan.kind is not CeremonyKind.DESTROY and self._context.is_completed(plan.ceremony_id)
        return is_completed or self._keystore.has_made_epoch(plan.ceremony_id)

    async def _proposed_before(self, row: CeremonyRecordRow, stored: bytes) -> Proposed:
        plan = self._context.in_force(row)
        if plan.kind in MAKING:
            making = MakeParticipant(self._context)
            return Proposed(row.ceremony_id, making.key_again(stored), making.went_by(row))
        if plan.kind in REBUILDING and row.state is CeremonyState.PROPOSED:
            return Proposed(row.ceremony_id, await self._rebuilding.repeat(row, plan))
        return Proposed(row.ceremony_id, stored)

    async def _require_approval(self, plan: CeremonyPlan, row: CeremonyRecordRow, *, fresh: bool = False) -> None:
        """Raise ``APPROVAL`` until this custodian's admin has approved the plan. The first call asks the operator.
        ``fresh``: the row is not stored yet."""
        kind = await needed_approval(
            self._context, self._approvals, plan, is_pending=row.state is CeremonyState.PENDING
        )
        asked = self._keystore.approval(plan.ceremony_id)
        if not kind:
            if asked is not None and not asked.decision:
                with self._keystore.transaction():
                    self._approvals.forget(plan.ceremony_id)
            return
        if asked is None:
            new_keys = (
                [plan.target]
                if plan.kind is CeremonyKind.REPAIR and kind == CeremonyKind.REPLACE
                else await newcomers(self._context, plan, of_all_keys=follows_roster(self._context, plan))
            )
            lines = difference(self._context, plan, new_keys)
            with self._keystore.transaction():
                if fresh:
                    self._keystore.insert_ceremony(row, self._context.now())
                self._approvals.ask(plan.ceremony_id, kind, plan.digest, asked_by(row.signers), lines)
        self._approvals.require(plan.ceremony_id, plan.digest)

    def _learn_rosters(self, envelopes: Sequence[bytes]) -> None:
        """Store rosters from before the one in force. Each must have the digest that its successor names. Raises
        ``ROSTER``."""
        known = earlier_rosters(self._context.roster, list(envelopes)[:MAX_EARLIER])
        # A coordinator could invent an earlier roster, whose custodians then certify any epoch.
        if len(known) != len(envelopes):
            raise RefusedError(
                Reason.ROSTER,
                "some earlier rosters do not have the digest that the next roster names",
                expected=f"at most {MAX_EARLIER} rosters, without a gap before version {self._context.roster.version}",
                actual=f"{len(known)} of {len(envelopes)}",
            )
        for digest, roster in known.items():
            self._keystore.keep_roster(digest, roster.version, roster.payload())

    # -- the other steps -------------------------------------------------------------------------------------------

    async def share(self, ceremony_id: str, keys: list[bytes]) -> ShareStepAnswer:
        """See :meth:`MakeParticipant.share`."""
        async with self._step(ceremony_id, MAKING, CeremonyStep.SHARE) as context:
            return await MakeParticipant(context).share(ceremony_id, keys)

    async def deliver(self, ceremony_id: str, headers: list[bytes], parts: list[SealedPart]) -> bytes:
        """See :meth:`MakeParticipant.deliver`."""
        async with self._step(ceremony_id, MAKING, CeremonyStep.DELIVER) as context:
            return await MakeParticipant(context).deliver(ceremony_id, headers, parts)

    async def confirm(self, ceremony_id: str, commitments: list[bytes]) -> bytes:
        """See :meth:`MakeParticipant.confirm`."""
        async with self._step(ceremony_id, MAKING, CeremonyStep.CONFIRM) as context:
            return await MakeParticipant(context).confirm(ceremony_id, commitments)

    async def activate(self, ceremony_id: str, certificate: bytes) -> None:
        """See :meth:`MakeParticipant.activate`. There are no other checks: a complete certificate is final."""
        async with self._step(ceremony_id, MAKING):
            await MakeParticipant(self._context).activate(ceremony_id, certificate)
            self.scrub()

    async def give(self, ceremony_id: str, request: bytes) -> tuple[bytes, bytes]:
        """See :meth:`RebuildParticipant.give`."""
        async with self._step(ceremony_id, REBUILDING, CeremonyStep.GIVE) as context:
            return await RebuildParticipant(context).give(ceremony_id, request)

    async def restore(self, ceremony_id: str, certificate: bytes, gifts: Sequence[tuple[bytes, SealedPart]]) -> bytes:
        """See :meth:`RebuildParticipant.restore`."""
        async with self._step(ceremony_id, REBUILDING, CeremonyStep.RESTORE, certificate) as context:
            receipt = await RebuildParticipant(context).restore(ceremony_id, certificate, gifts)
            self.scrub()
            return receipt

    async def erase(self, ceremony_id: str, consents: list[bytes]) -> bytes:
        """See :meth:`DestroyParticipant.erase`."""
        async with self._step(ceremony_id, {CeremonyKind.DESTROY}, CeremonyStep.ERASE):
            return self._destroying.erase(ceremony_id, consents)

    def scrub(self) -> None:
        """Overwrite the ceremony's deleted key in the database file, unless that is done. If it fails, a later scrub
        does it."""
        if self._keystore.needs_scrub:
            with contextlib.suppress(KeyquorumError):
                self._keystore.scrub()

    @contextlib.asynccontextmanager
    async def _step(
        self,
        ceremony_id: str,
        kinds: Collection[CeremonyKind],
        step: CeremonyStep | None = None,
        certificate: bytes = b"",
    ) -> AsyncIterator[CeremonyContext]:
        """Wait for the key's turn, and check that the ceremony may do this step now. A step with a stored answer is not
        checked again. Yields the step's seat.

        Raises ``NOT_FOUND``, ``STATE``, and the errors of :meth:`propose`.
        """
        self._context.restore_state.require_proved()
        row = self._context.row(ceremony_id)
        if row.kind not in kinds:
            raise StateError(
                Reason.STATE,
                f"ceremony {row.ceremony_id} has no such step: its kind is {row.kind}",
                expected=" or ".join(sorted(kinds)),
                actual=str(step or CeremonyStep.ACTIVATE),
            )
        async with self._turn(row.key_id):
            context = self._context
            if step is not None:
                context = await self._check_step(context.row(ceremony_id), step, certificate)
            yield context

    async def _check_step(self, row: CeremonyRecordRow, step: CeremonyStep, certificate: bytes) -> CeremonyContext:
        # The step itself refuses cancelled and pending ceremonies, and finishes an erased one.
        left_to_step = row.state in (CeremonyState.CANCELLED, CeremonyState.PENDING, CeremonyState.ERASED)
        if left_to_step or self._keystore.answer(row.ceremony_id, step) is not None:
            return self._context
        plan = self._context.in_force(row)
        if plan.kind in REBUILDING and plan.target != self._context.me:
            held = self._keystore.epoch(plan.key_id, plan.epoch)
            certificate = held.certificate if held is not None else b""
        # A coordinator could wait between two steps until the plan is no longer allowed.
        await check_plan_now(self._context, self._own_policy, plan, row.signers, certificate, known=True)
        await self._require_approval(plan, row)
        return self._rechecking(plan, row.signers)

    async def cancel(self, ceremony_id: str, cause: str = "") -> str:
        """Cancel a ceremony. Returns the state it was in, or ``unknown``. Raises ``STATE`` if it is too late to
        cancel."""
        row = self._keystore.ceremony(ceremony_id)
        if row is None:
            return "unknown"
        async with self._turn(row.key_id):
            return self._cancel(self._context.row(ceremony_id), cause)

    def _cancel(self, row: CeremonyRecordRow, cause: str) -> str:
        if row.state is CeremonyState.CANCELLED:
            return str(row.cancelled_from or "unknown")
        # A coordinator could have the seeds of an active epoch deleted by cancelling its ceremony.
        check_move(row, CeremonyState.CANCELLED)
        with self._keystore.transaction():
            self._keystore.move_ceremony(row.ceremony_id, CeremonyState.CANCELLED, self._context.now(), cause[:500])
            self._approvals.withdraw(row.ceremony_id, hashlib.sha256(row.plan).hexdigest())
            if row.state is not CeremonyState.CONFIRMED:
                self._keystore.drop_secrets(row.ceremony_id)
        self.scrub()
        return str(row.state)


class CeremonyParticipant:
    """One custodian's part in ceremonies; used from the keystore's thread.

    Its methods run the steps of :class:`Steps` synchronously. A server uses :meth:`steps` instead.
    """

    def __init__(self, context: CeremonyContext, policy: Policies, automatic: Collection[str] = AUTOMATIC) -> None:
        self._context = context
        self._own_policy = OwnPolicy(policy, context)
        self._keystore = context.keystore
        self.approvals = AdminApprovals(context.keystore, automatic, context.clock, partial(as_of_now, context))
        self._steps = self.steps(on_the_spot)

    def steps(self, work: Offload) -> Steps:
        """The steps as coroutines that pass slow computations to ``work``."""
        return Steps(replace(self._context, work=work), self.approvals, self._own_policy)

    def resume(self) -> int:
        """At start-up: finish destructions that a crash interrupted. Returns their number."""
        half = self._keystore.select("SELECT ceremony_id FROM ceremonies WHERE state = ?", CeremonyState.ERASED)
        for (ceremony_id,) in half:
            row = self._keystore.ceremony(str(ceremony_id))
            if row is not None:
                DestroyParticipant(self._context).finish(row)
        return len(half)

    def propose(self, envelope: bytes, certificate: bytes = b"", rosters: Sequence[bytes] = ()) -> Proposed:
        return at_once(self._steps.propose(envelope, certificate, rosters))

    def share(self, ceremony_id: str, keys: list[bytes]) -> ShareStepAnswer:
        return at_once(self._steps.share(ceremony_id, keys))

    def deliver(self, ceremony_id: str, headers: list[bytes], parts: list[SealedPart]) -> bytes:
        return at_once(self._steps.deliver(ceremony_id, headers, parts))

    def confirm(self, ceremony_id: str, commitments: list[bytes]) -> bytes:
        return at_once(self._steps.confirm(ceremony_id, commitments))

    def activate(self, ceremony_id: str, certificate: bytes) -> None:
        at_once(self._steps.activate(ceremony_id, certificate))

    def give(self, ceremony_id: str, request: bytes) -> tuple[bytes, bytes]:
        return at_once(self._steps.give(ceremony_id, request))

    def restore(self, ceremony_id: str, certificate: bytes, gifts: Sequence[tuple[bytes, SealedPart]]) -> bytes:
        return at_once(self._steps.restore(ceremony_id, certificate, gifts))

    def erase(self, ceremony_id: str, consents: list[bytes]) -> bytes:
        return at_once(self._steps.erase(ceremony_id, consents))

    def cancel(self, ceremony_id: str, cause: str = "") -> str:
        return at_once(self._steps.cancel(ceremony_id, cause))

    def certificate(self, key_id: str, epoch: int) -> bytes:
        """The certificate (DSSE envelope) of an epoch, even if it is destroyed. Raises ``UNKNOWN_KEY``."""
        row = self._keystore.epoch(key_id, epoch)
        if row is None:
            raise StateError(
                Reason.UNKNOWN_KEY,
                "this custodian does not know this epoch",
                expected=", ".join(str(each.epoch) for each in self._keystore.epochs(key_id)) or "a key it holds",
                actual=f"{key_id[:64]} epoch {epoch}",
            )
        return row.certificate


def _row(ordered: OrderedPlan, state: CeremonyState) -> CeremonyRecordRow:
    plan = ordered.plan
    return CeremonyRecordRow(
        plan.ceremony_id, plan.kind, plan.key_id, plan.epoch, state, None, ordered.payload, ordered.signers
    )
