"""The steps that submit one new job: resolve its settings, sign its manifest, get its key, and send its files."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from keyquorum.cluster.key_release import gather
from keyquorum.cluster.keys import KeyRecord, MadeFor
from keyquorum.cluster.progress import ProgressCallback, Stage
from keyquorum.cluster.session import ClusterChangedError, Session
from keyquorum.jobs.checkpoints import JobCheckpoint
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.folders.python_packages import require_known_to
from keyquorum.jobs.folders.regions import Regions
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.jobs.idempotency import Idempotency
from keyquorum.jobs.job import Job, job_from_wire
from keyquorum.jobs.key_cache import RootCache
from keyquorum.jobs.newest_epoch import EARLY_BYTES, NewestEpoch, OutdatedError
from keyquorum.jobs.outputs import check_outputs, with_outputs
from keyquorum.jobs.privacy import choose_form, require_granted_form
from keyquorum.jobs.private_parts import PrivateParts
from keyquorum.jobs.queue import priority_of
from keyquorum.jobs.separate_inputs import Apart
from keyquorum.jobs.software import SoftwarePlan
from keyquorum.jobs.submit import DEFAULT_WINDOW, KeyToSeal, PreparedJob, key_for_team, prepare, send
from keyquorum.jobs.submitted import SubmittedJob
from keyquorum.jobs.transfer import waiting
from keyquorum.sharing.grants.methods import GrantMethods
from keyquorum.sharing.grants.named_data import resolve
from keyquorum_core.crypto.hpke import RecipientKey, suite_of
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.derivation import Combination, DerivedKey
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.job.candidates import CandidateKey, candidates_of
from keyquorum_core.job.job_name import seal_name
from keyquorum_core.job.manifest import SMALL_BYTES, Manifest
from keyquorum_core.release.key_request import job_request, sign_key_request
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.unverified import hint
from keyquorum_runtime.tracing import ROOT, Span

if TYPE_CHECKING:
    from keyquorum_core.release.answers import Answers

_LOG = logging.getLogger("keyquorum")
_REPEATS = 3


@dataclass(frozen=True, slots=True)
class JobOrder:
    """The checked arguments of a submit."""

    folder: JobFolder
    settings: JobSettings
    key_id: str
    provenance: list[Path]
    start: int | None
    end: int | None
    priority: int
    name: str
    report: ProgressCallback
    idempotency: Idempotency | None
    checkpoint: JobCheckpoint | None = None

    @property
    def deadline(self) -> float:
        """Until when a call waits for the coordinator."""
        return self.end or time.time() + DEFAULT_WINDOW


class JobSubmission:
    """Submits one order as a new job."""

    def __init__(
        self, session: Session, order: JobOrder, regions: Regions, cache: RootCache, private: PrivateParts
    ) -> None:
        self._session = session
        self._order = order
        self._regions = regions
        self._cache = cache
        self._private = private
        self._connection = session.connection("owner")

    async def run(self) -> SubmittedJob:
        """Begins again if the custodians or the newest epoch change meanwhile. Only the first try may speculate."""
        speculate = await self._may_speculate()
        for _ in range(_REPEATS):
            with suppress(OutdatedError):
                return await self._submit_once(speculate=speculate)
            speculate = False
        try:
            return await self._submit_once(speculate=False)
        except OutdatedError as outdated:
            raise outdated.error from None

    async def _may_speculate(self) -> bool:
        """Whether the job may begin under an epoch that no quorum has confirmed yet."""
        owner = await self._session.unlocked("owner")
        is_small = sum(file.size for file in self._order.folder.files) <= EARLY_BYTES
        needs_sealing_key = owner.delegate is not None or bool(self._order.settings.outputs)
        # Approvers are not asked about a doubtful job.
        return is_small and not needs_sealing_key and not self._session.reason

    async def _submit_once(self, *, speculate: bool) -> SubmittedJob:
        """Cancels the job that it has begun, unless it succeeds."""
        with self._connection.waiting(self._order.deadline):
            epoch = NewestEpoch(self._session, self._connection, self._order.key_id, early=speculate)
        with closing(epoch):
            settings = await self._resolved_settings(epoch)
            try:
                return await epoch.use(partial(self._submit_under, settings, epoch))
            except OutdatedError:
                await epoch.cancel_job("its submit has begun again")
                raise
            except (KeyquorumError, asyncio.CancelledError):
                await epoch.cancel_job("its submit has failed or was interrupted")
                raise

    async def _resolved_settings(self, epoch: NewestEpoch) -> JobSettings:
        """The settings with the cluster's spelling of regions, digests for names, and what grants and policies need."""
        session, connection, order = self._session, self._connection, self._order
        with connection.waiting(order.deadline):
            await self._regions.hints(connection, warn=False)
            await epoch.at_hand(self._regions.roster)
            regions = await self._regions.spell(connection, order.settings.regions, session.profile)
            settings = await resolve(session, replace(order.settings, regions=regions))
            if order.idempotency is not None:
                order.idempotency.require_data(settings.options.data)
            require_known_to(session.profile.roster, settings)
            if settings.outputs:
                await check_outputs(session, settings)
            settings = await GrantMethods(session).for_grants(order.folder, settings)
            return await choose_form(session, settings, self._regions)

    async def _submit_under(self, settings: JobSettings, epoch: NewestEpoch, record: KeyRecord) -> SubmittedJob:
        await epoch.require_usable(record)
        if settings.outputs:
            try:
                settings = await with_outputs(self._session, settings, record)
            except ClusterChangedError as error:
                raise OutdatedError(error) from None
        apart = Apart(self._session.profile.state_dir, self._order.folder, with_software=settings.for_older_nodes)
        with closing(apart):
            job = await self._sign(settings, epoch, record, apart)
            try:
                return await self._hand_in(job)
            except StateError as error:
                # Another task has deleted its job meanwhile, and with it a part or the blocks that this job shares.
                if error.reason is Reason.NOT_FOUND and (apart.borrows or job.software.secret):
                    epoch.note_job(error.details.get("job", ""))
                    raise OutdatedError(error) from None
                raise

    async def _sign(self, settings: JobSettings, epoch: NewestEpoch, record: KeyRecord, apart: Apart) -> _SignedJob:
        order = self._order
        owner = await self._session.unlocked("owner")
        with self._connection.waiting(order.deadline):
            software = await SoftwarePlan.of(
                self._session, order.folder, settings, record.key_id, record.epoch, order.report
            )
        subjects, settings = await apart.plan(
            self._connection,
            owner,
            record,
            software.with_options(settings),
            order.report,
            provenance=bool(order.provenance),
            known=software.digests,
        )
        team_key = None
        if owner.delegate is not None:
            team_key = await self._team_key(epoch, record)
            owner = await self._session.unlocked("owner")  # with a workload's present token
        prepared = await asyncio.to_thread(
            prepare,
            owner,
            settings,
            subjects,
            key_id=record.key_id,
            epoch=record.epoch,
            suite=record.suite,
            now=int(self._session.clock()),
            not_before=order.start,
            not_after=order.end,
            provenance=order.provenance,
            new_key=team_key,
        )
        require_granted_form(settings.code_grants, prepared.manifest, prepared.whole or prepared.manifest)
        return _SignedJob(
            replace(prepared, checkpoint=order.checkpoint), owner, epoch, record, apart, software, team_key
        )

    async def _team_key(self, epoch: NewestEpoch, record: KeyRecord) -> KeyToSeal:
        await epoch.require_confirmed()  # with a new roster, a new owner can turn out to be a delegate
        try:
            return await key_for_team(self._session, record)
        except ClusterChangedError as error:
            raise OutdatedError(error) from None

    def _request(self, job: _SignedJob) -> pb.SubmitRequest:
        order = self._order
        request = pb.SubmitRequest(manifest=job.prepared.envelope, priority=priority_of(order.priority))
        request.only_if_active = job.epoch.note_job(job.id)
        if order.name:
            request.sealed_name = seal_name(order.name, job.owner.identity, job.id)
        if order.idempotency is not None:
            request.idempotency_tag = order.idempotency.tag
            request.idempotency_mac = order.idempotency.mac(job.id, job.team_key.root if job.team_key else b"")
        return request

    async def _hand_in(self, job: _SignedJob) -> SubmittedJob:
        request = self._request(job)
        until = job.prepared.manifest.not_after
        try:
            with Span("client", "submit", job.id, label=ROOT), self._connection.waiting(until):
                if job.team_key is not None:
                    return await self._with_team_key(job, request, job.team_key)
                return await self._with_released_key(job, request)
        except KeyquorumError as error:
            error.details.setdefault("job", job.id)
            raise

    async def _with_released_key(self, job: _SignedJob, request: pb.SubmitRequest) -> SubmittedJob:
        """An owner gets the job's key from the custodians. Without an idempotency key, that call has the manifest."""
        in_one_call = self._order.idempotency is None
        small_bytes = SMALL_BYTES if in_one_call else await self._send_manifest(job, request)
        answers, ask = await self._key_request(job)
        waits = waiting(Stage.OPEN, 0, self._order.report)
        opened = await ask(grace=self._session.grace, submit=request if in_one_call else None, waits=waits)
        # The coordinator could have a retired epoch serve the job, and use its stolen seeds. Nothing is encrypted yet.
        await job.epoch.require_confirmed()
        await job.epoch.require_usable(job.record)
        warn_of_doubts(job.id, opened)
        state = await self._send_files(job, opened.key, opened.confirmed, candidates_of(opened), small_bytes)
        return SubmittedJob(
            job=state,
            custodians=tuple(sorted(answers.answered)),
            blamed=opened.blamed,
            suspected=opened.suspected,
            refused={name: str(error) for name, error in (answers.refused | answers.rejected).items()},
            confirmed=opened.confirmed,
            doubt=opened.doubt,
            missing=opened.missing,
        )

    async def _with_team_key(self, job: _SignedJob, request: pb.SubmitRequest, team_key: KeyToSeal) -> SubmittedJob:
        """A delegate has chosen the job's key, and sealed it in the manifest."""
        small_bytes = await self._send_manifest(job, request)
        if self._session.reason:  # only a release shows whether approvals are needed. Its key is not used
            _, ask = await self._key_request(job)
            await ask(grace=0.0)
        # Stolen keys of an earlier roster could have endorsed the sealing key.
        await job.epoch.require_usable(job.record)
        key = job.prepared.binding.key_from(team_key.root)
        submitted = SubmittedJob.unasked(await self._send_files(job, key, True, (), small_bytes))
        if team_key.to.confirmed:
            return submitted
        return replace(submitted, confirmed=False, doubt="too few custodians have signed the same sealing key")

    async def _send_manifest(self, job: _SignedJob, request: pb.SubmitRequest) -> int:
        """Returns the size up to which the coordinator takes a bundle together with the job's commit."""
        waits = waiting(Stage.OPEN, 0, self._order.report)
        accepted = await self._connection.unary(self._connection.jobs.Submit, request, waits=waits)
        job_from_wire(accepted, job.owner.owner_identity, job.id)
        return hint(accepted).small_bytes

    async def _key_request(self, job: _SignedJob) -> tuple[Answers, Callable[..., Awaitable[Combination]]]:
        """The collector of the custodians' answers, and the function that asks them."""
        session = self._session
        recipient, sign = await share_recipient(session, job.owner, job.prepared.manifest, job.id)
        answers = session.answers(job.prepared.binding, MadeFor(job.record.quorum, session.profile.roster), recipient)
        total = len(answers.committee)
        ask = partial(
            gather, self._connection, answers, job.id, progress=self._order.report, total=total, job_request=sign
        )
        return answers, ask

    async def _send_files(
        self, job: _SignedJob, key: DerivedKey, confirmed: bool, candidates: tuple[CandidateKey, ...], small_bytes: int
    ) -> Job:
        await asyncio.to_thread(self._remember, job, key)
        await job.software.upload(self._session, self._order.report, job.prepared.manifest.not_after)
        # Once the job may be committed, a retry with the same idempotency key must find it.
        committing = job.epoch.keep_job if self._order.idempotency is not None else lambda: None
        return await send(
            self._connection,
            job.owner,
            job.prepared,
            job.apart,
            job.software,
            key,
            self._order.report,
            confirmed,
            candidates,
            small_bytes,
            committing,
        )

    def _remember(self, job: _SignedJob, key: DerivedKey) -> None:
        self._cache.store(job.prepared.binding, key, job.owner.recipient)
        if job.prepared.private:
            self._private.keep(job.id, job.prepared.private, job.owner.identity)
        if self._order.folder.left_out:
            self._private.keep_left_out(job.id, self._order.folder.left_out, job.owner.identity)


@dataclass(frozen=True, slots=True, repr=False)
class _SignedJob:
    """A job whose manifest is signed, and not sent yet."""

    prepared: PreparedJob
    owner: LoadedKeys
    epoch: NewestEpoch
    record: KeyRecord
    apart: Apart
    software: SoftwarePlan
    team_key: KeyToSeal | None
    """The job's key, if a delegate submits it."""

    @property
    def id(self) -> str:
        return self.prepared.binding.job_id


async def share_recipient(
    session: Session, owner: LoadedKeys, manifest: Manifest, job: str
) -> tuple[RecipientKey, Callable[[], Awaitable[bytes]] | None]:
    """The key to which custodians seal the owner's shares of a job, and what signs a request that names it."""
    suite = suite_of(manifest.owner_hpke)
    if manifest.options.version == 1:
        return owner.recipient_for(suite), None
    one_time = await session.recipients.take(suite)

    def sign() -> bytes:
        request = job_request(manifest, job, one_time.public, int(session.clock()))
        return sign_key_request(request, owner.identity)

    return one_time, partial(asyncio.to_thread, sign)


def warn_of_doubts(job_id: str, opened: Combination) -> None:
    """Log what the custodians' answers leave open about a job's key."""
    if opened.others and not opened.missing:
        _LOG.warning("warning: job %s: %s. The job runs whichever of them is wrong", job_id, opened.doubt)
    # Under a rule such as "2 of 2", no key is ever confirmed. The operators saw that when they chose the rule.
    elif not opened.confirmed and (opened.missing or opened.blamed or opened.suspected):
        _LOG.warning(
            "warning: the job's key is not confirmed: %s. Job %s runs normally unless another custodian gave a"
            " wrong answer. If no worker can get its key, submit it again.",
            opened.doubt,
            job_id,
        )
    for name in opened.blamed:
        _LOG.warning("warning: job %s: custodian %s gave a wrong answer", job_id, name)
