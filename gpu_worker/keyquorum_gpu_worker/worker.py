"""The worker process: checks that it can confine jobs, removes the leftovers of killed workers, then runs jobs."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_gpu_worker.cluster.collateral import DeliveredCollateral
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.cluster.heartbeat import GATHER_SECONDS
from keyquorum_gpu_worker.cluster.key_release import too_slow
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_gpu_worker.config import WorkerConfig, load_sources, load_tls
from keyquorum_gpu_worker.data.block_cache import cache_of
from keyquorum_gpu_worker.evidence import Collection
from keyquorum_gpu_worker.jobs.attempt.context import JobInterruptedError
from keyquorum_gpu_worker.jobs.environment.checks import (
    ProbeOutcome,
    check_gpu,
    check_installers,
    check_network,
    check_sandbox,
)
from keyquorum_gpu_worker.jobs.environment.provider import ALWAYS, Provider
from keyquorum_gpu_worker.jobs.job import JobLostError, Surroundings, run_one
from keyquorum_gpu_worker.jobs.outcome import LAPSED, JobEnd
from keyquorum_gpu_worker.machine.description import describe, describe_each_gpu
from keyquorum_gpu_worker.machine.shares import whole_machine
from keyquorum_gpu_worker.sandbox import spare
from keyquorum_gpu_worker.sandbox.scratch import choose_base, protection_of, sweep
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import UnverifiedValue, hint, ignored, part, to_verify
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.expiry import DailyWarnings, own_expiry
from keyquorum_runtime.tls.roster_expiry import roster_expiries

_CLAIM_SECONDS = 120
_TELLING_SECONDS = 2
_LONGEST_PAUSE = 10.0


def check_machine(config: WorkerConfig) -> tuple[dict[str, object], list[ProbeOutcome]]:
    """The sandbox's protections, and all checks. This blocks. Raises :class:`RefusedError` if no job can be
    confined."""
    scratch = choose_base(config.scratch)
    layers, checks = check_sandbox(scratch)
    checks = check_installers(scratch, checks)
    if (nodes := check_network(config.nodes, layers)).ok or config.nodes.wanted:
        checks.append(nodes)
    checks += [check_gpu(scratch, gpu) for gpu in whole_machine(scratch).gpus]
    try:
        checks.append(_check_evidence(load_sources(config)))
    except KeyquorumError as error:
        cause = f"{error.message}: {error.actual}" if error.actual else error.message
        checks.append(
            ProbeOutcome("evidence", False, cause, error.next_step or "Check the evidence sections of worker.toml")
        )
    return layers, checks


def _check_evidence(sources: Collection) -> ProbeOutcome:
    began = time.monotonic()
    sources.probe()
    took = time.monotonic() - began
    # The first evidence can be slower than later ones, so this only warns.
    warning = f"; WARNING: {slow.message}, expected {slow.expected}" if (slow := too_slow(took)) else ""
    return ProbeOutcome("evidence", True, f"{sources.name} in {took:.2f} s{warning}")


class Worker:
    """One worker. Call :meth:`prepare`, then :meth:`one` or :meth:`serve`, and :meth:`close` at the end.

    The process of a pool's job starts from the pool's ``roster``.
    """

    def __init__(self, config: WorkerConfig, roster: Roster | None = None) -> None:
        self._config = config
        self._log = logger().bind(worker=config.name)
        self._scratch: Path = choose_base(config.scratch)
        self._sources = load_sources(config)
        self._collateral = DeliveredCollateral(config.name)
        self._sources.endorse = self._collateral.endorse
        self._tls = load_tls(config)
        self._rosters = RosterInUse(config, inherited=roster)
        self._warnings = DailyWarnings(self._log.warning)
        self.share = whole_machine(self._scratch)
        self._machine = describe(self.share, config.region, self._sources.types, ALWAYS)
        self._provider = Provider(
            self._scratch,
            str(config.tls_key),
            config.egress_networks,
            network=config.nodes,
            sources=config.public_sources,
        )
        self._link: CoordinatorLink | None = None
        self._job_id = self._seat = ""
        self._gathers = False  # it was started for a job on several machines, and waits for an absent coordinator
        self._draining = False
        self._has_run = False
        self._telling: asyncio.Task[None] | None = None

    @property
    def roster(self) -> Roster:
        """The roster in use."""
        return self._rosters.current

    def prepare(self) -> dict[str, object]:
        """Check that this machine can confine jobs and make evidence. Returns the contents of the ready line.

        This blocks. Raises :class:`RefusedError` (``SANDBOX``) and the errors of the evidence sources. A worker without
        evidence must not claim jobs that another worker could run.
        """
        self.sweep()
        if self._sources.development:
            self._log.warning("DEVELOPMENT EVIDENCE: this worker's evidence does not prove anything about its hardware")
        protection = self._machine.provides["scratch_protection"] = protection_of(self._scratch)
        if protection == "none":
            self._log.warning(
                "while a job runs, its plaintext will be on a disk",
                folder=str(self._scratch),
                next_step="Use a tmpfs, or a file system made with `mkfs.ext4 -O encrypt`.",
            )
        evidence = _check_evidence(self._sources)
        self._provider.try_installers()
        layers = self._provider.layers
        for check in (*self._provider.checks, self._provider.nodes, *self._keep_working_gpus(), evidence):
            self._machine.provides[f"check {check.name}"] = str(check)
            if not check.ok and (check.name != "nodes" or self._config.nodes.wanted):
                self._log.warning("a check failed", check=check.name, cause=check.detail, next_step=check.setting)
        self._machine.features[:] = sorted(self._provider.features)
        self._provider.shelf.tend()
        self._log.info("this machine can confine jobs", layers=layers)
        return {
            "ready": True,
            "worker": self._config.name,
            "address": self._config.coordinator,
            "evidence": self._sources.name,
            "confinement": layers,
        }

    def _keep_working_gpus(self) -> list[ProbeOutcome]:
        """Offer only the GPUs that have run a kernel. Returns one check for all of them, if there are any."""
        results = {gpu: check_gpu(self._scratch, gpu) for gpu in self.share.gpus}
        self.share = replace(self.share, gpus=tuple(gpu for gpu, check in results.items() if check.ok))
        self._machine.gpus = len(self.share.gpus)
        del self._machine.gpu_descriptions[:]
        self._machine.gpu_descriptions.extend(describe_each_gpu(self.share))
        failed = [check for check in results.values() if not check.ok]
        if failed:
            cause = f"{', '.join(check.name for check in failed)}: {failed[0].detail}"
            return [ProbeOutcome("gpus", False, cause, failed[0].setting)]
        return [ProbeOutcome("gpus", True, f"a kernel ran on each of {len(results)}")] if results else []

    def sweep(self) -> None:
        """Remove the plaintext that killed processes have left. This blocks."""
        swept = sweep(self._scratch)
        if swept:
            self._log.warning("removed job folders of killed workers", folders=swept)

    async def close(self) -> None:
        spare.discard()
        self._provider.shelf.close()
        if self._link is not None:
            await self._link.close()
            self._link = None

    async def one(self, job_id: str = "") -> JobEnd:
        """Claim and run the job ``job_id``, or wait for the next job in the queue.

        If ``job_id`` runs on several machines and loses one of the others, this takes part in its next attempt.
        Raises the coordinator's error if ``job_id`` cannot be claimed, and the errors of :func:`run_one`.
        """
        while True:
            job = await self.claim(job_id)
            if not (job_id and hint(job).seat):
                return await self._do(job)
            self._gathers = True
            try:
                end = await self._do(job)
            except JobLostError as error:
                self._log.warning("the attempt has ended; waiting for the next", why=error.message)
            else:
                if end.outcome != LAPSED or self._draining:
                    return end
            if self._draining:
                raise JobLostError(Reason.STATE, "the attempt has ended, and this worker is stopping")

    async def take_over(self, job: UnverifiedValue[pb.Job]) -> JobEnd:
        """Run a job that another process of this worker has claimed. Raises the errors of :func:`run_one`."""
        await self._newest_roster(hint(job).job_id)
        await self._refresh()
        return await self._do(job, beside_others=True)

    async def serve(self, ended: Callable[[JobEnd], None]) -> None:
        """Run jobs from the queue until the worker drains or is cancelled. Errors are logged, and the worker tries
        again after a pause."""
        backoff = Backoff(first=0.2, longest=_LONGEST_PAUSE)
        while not self._draining:
            try:
                spare.prepare()
                if self._has_run:  # before that, the template is still starting
                    spare.prepare_copy()
                ended(await self.one())
                backoff.reset()
            except JobLostError as error:
                self._log.warning("job lost", why=error.message, **error.details)
            except KeyquorumError as error:
                self._log.error("cannot run jobs at present; trying again after a pause", **error.as_dict())
                await backoff.wait()

    def drain(self) -> bool:
        """Take no more jobs. Returns whether a job is running, which may end."""
        self._draining = True
        if self._job_id:
            self._telling = asyncio.create_task(self.report(self._job_id, "attesting", draining=True, seat=self._seat))
        return bool(self._job_id)

    async def report(self, job_id: str, state: str, *, draining: bool = False, seat: str = "") -> None:
        """Send one report, if the coordinator can be reached. It would also notice the change by itself, but later."""
        request = pb.ReportRequest(job_id=job_id, state=state, draining=draining, keeps_output=True, seat=seat)
        link = self._connect()
        with contextlib.suppress(KeyquorumError):
            ignored(await link.once(link.workers.Report, request, timeout=_TELLING_SECONDS))

    async def claim(self, job_id: str = "", room: pb.Room | None = None) -> UnverifiedValue[pb.Job]:
        """Claim a job. Without ``job_id``, this waits for one, which must fit into ``room``."""
        away = False
        backoff = Backoff(first=0.2, longest=_LONGEST_PAUSE)
        while True:
            await self._refresh()
            link = self._connect()
            await self._collateral.follow(link, self._rosters.current)
            self._collateral.require()
            self._machine.cached[:] = [*self._provider.shelf.names(), *cache_of(self._config).data_sets()]
            request = pb.ClaimRequest(
                job_id=job_id,
                wait_seconds=_CLAIM_SECONDS,
                certificate=True,
                machine=self._machine,
                room=room,
                roster_version=self._rosters.seen,
            )
            try:
                response = await link.once(link.workers.Claim, request, timeout=_CLAIM_SECONDS + 10)
            except StateError as error:
                if error.reason is Reason.NOT_FOUND and (not job_id or "nodes" in error.details):
                    self._gathers = bool(job_id)
                    await asyncio.sleep(0.1)  # no job arrived during the wait
                    continue
                raise
            except UnavailableError as error:
                if job_id and not self._gathers:
                    raise
                if not away:
                    self._log.warning("waiting for the coordinator", **error.as_dict())
                away = True
                await backoff.wait()
            else:
                if hint(response).job.job_id:
                    return part(response, lambda each: each.job)
                # The coordinator has a newer roster. The job comes with the next call, so that it can be verified.
                await asyncio.to_thread(self._rosters.follow, to_verify(response).roster)

    async def _do(self, job: UnverifiedValue[pb.Job], *, beside_others: bool = False) -> JobEnd:
        log = self._log.bind(job=hint(job).job_id[:32])
        log.info("job claimed")
        surroundings = Surroundings(
            link=self._connect(),
            roster=self._rosters.current,
            sources=self._sources,
            scratch=self._scratch,
            provider=self._provider,
            # A job that kills this process before its first report would come back for ever, and use no attempt.
            gather_seconds=GATHER_SECONDS if self._has_run else 0.0,
            machine=self.share,
            beside_others=beside_others,
            draining=lambda: self._draining,
            said=lambda event, values: log.info(event, **values),
            newest_roster=lambda: self._newest_roster(hint(job).job_id),
        )
        self._job_id, self._seat = hint(job).job_id, hint(job).seat
        try:
            end = await run_one(surroundings, job)
        except (asyncio.CancelledError, JobInterruptedError):  # the job's data has been removed
            await self.report(hint(job).job_id, "returned", draining=True, seat=hint(job).seat)
            raise
        finally:
            self._job_id = self._seat = ""
        self._has_run = True
        log.info("job done", **{name: value for name, value in end.as_dict().items() if name != "job_id"})
        return end

    async def _newest_roster(self, job_id: str) -> Roster:
        link = self._connect()
        # The admin may have installed a roster that the coordinator hides. A bad file is reported before the next job.
        with contextlib.suppress(KeyquorumError):
            await asyncio.to_thread(self._rosters.refresh)
        request = pb.GetChallengeRequest(job_id=job_id, roster_version=self._rosters.seen)
        with contextlib.suppress(KeyquorumError):  # the renewal itself reports what is wrong
            response = to_verify(await link.once(link.workers.GetChallenge, request))
            if response.roster:
                await asyncio.to_thread(self._rosters.follow, response.roster)
        link.follow(self._rosters.current)  # the running job keeps using this link
        # The coordinator could hide all later rosters, and renew the lease with the stolen keys of this one.
        self._rosters.require_not_ended()
        await self._collateral.follow(link, self._rosters.current)  # a job can outlast its collateral
        return self._rosters.current

    async def _refresh(self) -> None:
        """Use the newest roster. Raises the errors of :meth:`RosterInUse.refresh`; no job is then claimed."""
        if self._rosters.has_ended:
            await self._newest_roster("")
        await asyncio.to_thread(self._rosters.refresh)
        self._warnings.look([own_expiry(self._tls), *roster_expiries(self._rosters.current)[:1]], int(time.time()))

    def _connect(self) -> CoordinatorLink:
        if self._link is None:
            self._link = CoordinatorLink(self._config, self._rosters.current, self._tls)
        self._link.follow(self._rosters.current)
        return self._link
