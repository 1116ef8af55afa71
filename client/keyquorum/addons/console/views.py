"""The pages about the cluster and its jobs."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from dataclasses import dataclass
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from keyquorum.addons.console.caller import ConsoleClient, ConsoleUser
from keyquorum.addons.console.followed_jobs import FollowedJobs
from keyquorum.addons.console.rendering import render
from keyquorum.jobs.job import Job
from keyquorum_core.datasets.review import is_held
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.tls.roster_expiry import roster_expiries

_ROWS: Final = 50
_RECENT_JOBS: Final = 100
_JOBS_SECONDS: Final = 5.0
_DAY: Final = 86400
_WAITING: Final = ("submitted", "opened", "ready")


@dataclass(frozen=True, slots=True)
class _RecentJobs:
    """The owner's newest jobs by state, for the status page."""

    running: list[Job]
    waiting: list[Job]
    failed: list[Job]
    """The jobs that failed or expired in the last day. A cancellation is no failure."""
    counted: int
    has_older: bool


async def _recent_jobs(client: ConsoleClient, now: int) -> _RecentJobs | None:
    """None if the coordinator cannot list them. The status must still appear then, because it names the cause."""
    try:
        async with asyncio.timeout(_JOBS_SECONDS):
            listed = await client.jobs(limit=_RECENT_JOBS + 1)
    except (KeyquorumError, TimeoutError):
        return None
    jobs = listed[:_RECENT_JOBS]
    return _RecentJobs(
        running=[job for job in jobs if not job.final and job.state not in _WAITING],
        waiting=[job for job in jobs if job.state in _WAITING],
        failed=[job for job in jobs if job.state in ("failed", "expired") and job.updated_at > now - _DAY],
        counted=len(jobs),
        has_older=len(listed) > len(jobs),
    )


class ConsolePages:
    """One method for each page."""

    def __init__(self, caller: ConsoleUser, following: FollowedJobs) -> None:
        self._caller, self._following = caller, following

    async def menu(self, request: Request) -> Response:
        return render("menu", profile=(await self._caller.client()).profile)

    async def cluster(self, request: Request) -> Response:
        client = await self._caller.client()
        status = await client.status(patient=False)
        needing = {
            name: {
                key.key_id for key in status.keys if key.survival and name in key.survival.indispensable_jurisdictions
            }
            for name in status.jurisdictions
        }
        states = Counter((each.kind, each.state) for each in status.prospects)
        jobs = await _recent_jobs(client, status.now) if client.profile.owner else None
        return render("cluster", status=status, needing=needing, profile=client.profile, states=states, jobs=jobs)

    async def keys(self, request: Request) -> Response:
        client = await self._caller.client()
        status = await client.status(patient=False)
        wanted = request.query_params.get("name", "").strip().lower()
        keys = [key for key in status.keys if wanted in key.key_id.lower()]
        keys.sort(key=lambda key: (key.survival.losses if key.survival else -2, not key.active, key.canary))
        return render(
            "keys",
            keys=keys[:_ROWS],
            more=len(keys[_ROWS:]),
            wanted=wanted,
            operator=client.profile.operator,
            failing={each.id: each for each in status.prospects if each.kind == "key" and each.state == "fails"},
        )

    async def ceremonies(self, request: Request) -> Response:
        client = await self._caller.client()
        running = (await client.status(patient=False)).ceremonies
        latest = await client.ceremonies(limit=_ROWS) if client.profile.operator else ()
        ids = {each.ceremony_id for each in running}
        return render("ceremonies", running=running, ended=[each for each in latest if each.ceremony_id not in ids])

    async def drills(self, request: Request) -> Response:
        client = await self._caller.client()
        if client.profile.operator is None:
            return render("drills", kinds=(await client.status(patient=False)).drills, state=None)
        state = await client.drills(before=request.query_params.get("before", ""))
        return render("drills", kinds=state.kinds, state=state)

    async def jobs(self, request: Request) -> Response:
        client = await self._caller.client()
        search = request.query_params.get("search", "").strip()
        jobs = await client.jobs(limit=_ROWS + 1, after=request.query_params.get("after"), search=search)
        return render("jobs", jobs=jobs[:_ROWS], more=len(jobs) > _ROWS, search=search)

    async def job(self, request: Request) -> Response:
        client = await self._caller.client()
        job = await client.job(request.path_params["id"])
        seen = await self._following.look(client, job)
        return render("job", job=job, seen=seen, held=seen.result is not None and is_held(seen.result.statement))

    async def certificates(self, request: Request) -> Response:
        profile = (await self._caller.client()).profile
        ends = sorted([*roster_expiries(profile.roster), *profile.own_expiries()], key=lambda each: each.expires_at)
        return render("certificates", ends=ends, roster=profile.roster, now=int(time.time()))
