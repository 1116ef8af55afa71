"""Waits until an agent has started the new version of a service (docs/spec/service.md, "Updates").

What agents report is unverified. With a false success, the coordinator only has the earlier version revoked, as its
owner wanted. With a false failure, the owner learns that the earlier version is still in force.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from keyquorum.services.record import ServiceRecord
from keyquorum_core.errors import Reason, StateError, UnavailableError, printable
from keyquorum_core.times import duration
from keyquorum_runtime.rpc.retry import Backoff

_LOG = logging.getLogger("keyquorum")
_LOOK_SECONDS: Final = 0.5
_LONGEST_PAUSE: Final = 3.0
_WITHOUT_TRIAL: Final = "To replace the service without a trial, run `keyquorum service update DIR --revoke-now`."


async def wait_until_started(
    stored: Callable[[], Awaitable[Sequence[ServiceRecord]]],
    new: ServiceRecord,
    earlier: Sequence[ServiceRecord],
    *,
    min_ready: float,
    timeout: float,
) -> ServiceRecord:
    """Return ``new`` when it has run for ``min_ready`` seconds, or when no agent runs any version of the service.

    ``stored`` lists the owner's services. Raises :class:`StateError` (``JOB_FAILED``) if the version has failed, and
    :class:`UnavailableError`: ``UNSUPPORTED`` if no agent can try it, and ``TIMEOUT`` if it has not started in time."""
    began, ready_since = time.monotonic(), None
    backoff = Backoff(first=_LOOK_SECONDS, factor=1.1, longest=_LONGEST_PAUSE)
    earlier_ids, versions = {version.id for version in earlier}, earlier
    while True:
        if new.expected or new.running or any(version.running for version in versions):
            versions = await stored()
        new, now = next((version for version in versions if version.id == new.id), new), time.monotonic()
        if why := new.stopped or new.problem:
            raise StateError(
                Reason.JOB_FAILED,
                f"the new version of service {new.name} failed its trial: {printable(why)}",
                next_step=f"Run `keyquorum service logs {new.id}` to see its output. Then repeat the update.",
            )
        if new.state == "revoked":
            raise StateError(Reason.REVOKED, f"another command has revoked the new version of service {new.name}")
        if set(new.running) - set(new.starting):
            ready_since = ready_since or now
            backoff.reset()
            if now - ready_since >= min_ready:
                return new
        elif not (new.running or new.expected):
            _require_idle([version for version in versions if version.id in earlier_ids])
            _LOG.warning("warning: no agent runs service %s, so none has tried the new version", new.name)
            return new
        elif now - began > timeout:
            raise UnavailableError(
                Reason.TIMEOUT,
                f"the new version of service {new.name} has not started",
                expected=f"within {duration(timeout)}",
                actual="an agent prepares it, or waits for its port" if new.running else "no agent has leased it",
                next_step=f"Run `keyquorum service logs {new.id}`, or repeat the update with a longer --timeout.",
            )
        else:
            ready_since = None
        await asyncio.sleep(backoff.next_pause())


def _require_idle(earlier: Sequence[ServiceRecord]) -> None:
    if agents := sorted({agent for version in earlier for agent in version.running}):
        raise UnavailableError(
            Reason.UNSUPPORTED,
            f"no agent of service {earlier[0].name} can try the new version",
            expected="an agent that was started with OWNER/NAME. It and the coordinator need release 0.6",
            actual=printable(", ".join(agents[:8])),
            next_step=_WITHOUT_TRIAL,
        )
