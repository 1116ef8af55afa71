"""Releases shares: gets a permit for each request, has the share made, and records the release before it answers.

:mod:`keyquorum_custodian.decide.release.checks` has all checks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.release.protocol import CustodianAnswer, sign_answer, sign_receipts
from keyquorum_custodian.canary import Canary
from keyquorum_custodian.decide.permits import ReleasePermit
from keyquorum_custodian.decide.release.checks import Checks
from keyquorum_custodian.decide.release.dry_runs import DryRun
from keyquorum_custodian.decide.release.leases import lease_for
from keyquorum_custodian.decide.release.request import NO_FIRST_LEAF, NOWHERE, FirstEntry, Inclusion, is_service
from keyquorum_custodian.keys import seeds
from keyquorum_custodian.keys.data_epochs import DataEpochFinder
from keyquorum_custodian.keys.seeds import Computed
from keyquorum_custodian.keystore.database import CommitGroup
from keyquorum_custodian.keystore.store import Keystore, StoredRelease
from keyquorum_custodian.ledger.reader import EntryReader
from keyquorum_custodian.ledger.witness import CheckpointUpdate, Witness
from keyquorum_custodian.release.leases import Leases
from keyquorum_custodian.release.windows import Windows


@dataclass(frozen=True, slots=True)
class ReleaseRequest:
    """A :class:`~keyquorum_custodian.decide.release.request.ShareRequest`, with two members that no check reads.

    - ``update``: the checkpoint for the proof of inclusion, if this custodian may not know it yet
    - ``unheard``: the recipient has left, so the release is checked and recorded, but no share is made
    """

    manifest: bytes
    evidence: bytes
    leaf: bytes
    inclusion: Inclusion = NOWHERE
    update: CheckpointUpdate | None = None
    presentation: bytes = b""
    first: FirstEntry = NO_FIRST_LEAF
    data: tuple[DataInput, ...] = ()
    unheard: bool = False


class Gate:
    """One custodian's release gate. Use it from one thread only. ``clock`` returns Unix seconds."""

    def __init__(
        self,
        checks: Checks,
        *,
        data_epochs: DataEpochFinder,
        canary: Canary,
        leases: Leases,
        windows: Windows,
        witness: Witness,
        reader: EntryReader,
        keystore: Keystore,
        clock: Callable[[], float],
    ) -> None:
        self.checks = checks
        self.custodian_id = checks.own.id
        self._data_epochs = data_epochs
        self._canary = canary
        self._leases = leases
        self._windows = windows
        self._witness = witness
        self._reader = reader
        self._keystore = keystore
        self._clock = clock

    def dry_run(self) -> DryRun:
        return DryRun(self.checks, int(self._clock()))

    def require_roster(self) -> None:
        """See :meth:`Checks.require_roster`."""
        self.checks.require_roster(int(self._clock()))

    def release(self, request: ReleaseRequest) -> CustodianAnswer:
        """Check a request and return this custodian's share, sealed to the recipient and signed.

        Raises the error of the first failed check, with ``check`` and ``custodian`` in its details. Nothing was then
        computed, recorded or counted. Raises ``STORAGE`` if the release could not be recorded. The share is then
        discarded. A checkpoint in the request is accepted even if the request fails, because later requests depend on
        it.
        """
        (outcome,) = self.release_together([request])
        if isinstance(outcome, CustodianAnswer):
            return outcome
        raise outcome

    def release_together(
        self, requests: Sequence[ReleaseRequest], computed: Computed | None = None
    ) -> list[CustodianAnswer | Exception]:
        """Handle several requests that arrived together. Returns the result or error of :meth:`release` for each.

        The requests are checked in order, and one failure does not affect the others. All releases are committed to the
        disk together, before any answer is returned. If the commit fails, every request in it gets that error.

        ``computed`` has what a hardware module computed from its seeds. If a request that passed all checks needs more,
        its result is :class:`TokenNeeded`, and nothing was recorded. The caller must then get it and repeat the
        request. Without ``computed``, this method asks the module itself, and waits.
        """
        quota = self.checks.own.quota
        outcomes: list[CustodianAnswer | Exception] = []
        recorded: list[tuple[int, CommitGroup, ReleasePermit, bool]] = []
        receipts: dict[int, tuple[CustodianAnswer, bytes, bytes]] = {}
        for request in requests:
            try:
                permit = self._permit(request)
                answer = self._answer(permit, request, computed)
                group, is_counted = self._record(permit, request, answer)
            except Exception as error:
                outcomes.append(error)
                continue
            if is_counted:
                quota.count(*_counted(permit))
            recorded.append((len(outcomes), group, permit, is_counted))
            if answer.sealed and permit.appraisal is not None and not is_service(permit.signed):  # for a job's result
                receipts[len(outcomes)] = answer, permit.subject, permit.leaf_hash
            outcomes.append(answer)
        for position, answer in zip(receipts, sign_receipts([*receipts.values()], self._windows.identity), strict=True):
            outcomes[position] = answer
        self._keystore.settle()
        for position, group, permit, is_counted in recorded:
            if group.error is not None:
                outcomes[position] = group.error
                if is_counted:
                    quota.discount(*_counted(permit))
        return outcomes

    def _permit(self, request: ReleaseRequest) -> ReleasePermit:
        now = int(self._clock())
        ledger_error = None
        try:
            if request.update is not None:
                self._witness.update(request.update)
            # The checks before that of the ledger must see every view, also those that a new log adds.
            self._reader.require_complete()
        except KeyquorumError as error:
            ledger_error = error
        try:
            return self.checks.permit(request, now, ledger_error)
        except KeyquorumError as error:
            error.details["custodian"] = self.custodian_id
            raise

    def _answer(self, permit: ReleasePermit, request: ReleaseRequest, computed: Computed | None) -> CustodianAnswer:
        me = self.custodian_id
        epoch = permit.epoch
        window = self._windows.current()
        if request.unheard:
            return CustodianAnswer(me, epoch.key_id, epoch.epoch, window.number, b"", b"")
        falsify = self._canary.falsifier(epoch.key_id, epoch.policy)
        sealed = seeds.sealed_share(permit, me, self._data_epochs, computed, falsify)
        return sign_answer(
            window.answer_key, permit.subject, permit.leaf_hash, me, epoch.key_id, epoch.epoch, window.number, sealed
        )

    def _record(
        self, permit: ReleasePermit, request: ReleaseRequest, answer: CustodianAnswer
    ) -> tuple[CommitGroup, bool]:
        """Add the release, and a worker's lease, to the keystore's next commit. The second value is whether it counts
        for the quota."""
        begins_job = isinstance(permit.signed, Manifest) and permit.appraisal is None
        record = StoredRelease(
            leaf_hash=permit.leaf_hash,
            leaf=request.leaf,
            owner=permit.signed.owner,
            released_at=permit.now,
            window=answer.window,
            development=permit.leaf.development,
            policy_sha256=permit.decision.bundle_digest,
            policy_version=permit.decision.bundle_version,
            decision_sha256=permit.decision.digest.hex(),
            needed_seconds=max(0, permit.signed.not_after - permit.now) if begins_job else 0,
        )
        with self._keystore.joined() as group:
            is_new = self._keystore.record_release(record, counted=permit.is_counted)
            if is_new and permit.appraisal is not None:
                self._leases.grant(lease_for(permit, permit.appraisal), permit.appraisal)
        self.checks.opened_keys.note(permit.leaf, permit.leaf_hash, permit.data, permit.now)
        return group, is_new and permit.is_counted


def _counted(permit: ReleasePermit) -> tuple[str, int, int, str]:
    """What the quota counts: owner, time, number of releases and caller."""
    return permit.signed.owner, permit.now, permit.leaf.slots or 1, permit.leaf.delegate_sha256
