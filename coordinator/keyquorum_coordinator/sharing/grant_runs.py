"""Enters the runs of grants in the ledger, where custodians count them (docs/spec/grant.md, "Runs")."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence

from keyquorum_coordinator.custodians.fanout import Release
from keyquorum_coordinator.ledger.outbox import request_id
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.entries.types import Run
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status


def runs_of(data: Iterable[pb.DataInput], release: bytes) -> list[Run]:
    """The runs to which the release with this leaf belongs: one for each grant that limits them."""
    limiting = [grant for grant in (Grant.peek(each.grant) for each in data if each.grant) if grant.runs]
    if not limiting:
        return []
    leaf = ReleaseEntry.parse(release)
    return [Run(grant_id=each.id, job_id=leaf.job_id, recipient_sha256=leaf.run, time=leaf.time) for each in limiting]


async def lacks_only_runs(trial: Release, rules: Sequence[Quorum]) -> bool:
    """Whether a quorum of each rule passed every check before the last, which needs the runs' leaves.

    Only such a request spends a run. Otherwise any worker with bad evidence would use up a grant."""
    willing = set()
    async with trial:
        async for arrival in trial:
            if not arrival.answer.HasField("refusal"):
                continue
            error = from_status(arrival.answer.refusal)
            if error.reason is Reason.LEDGER_UNWITNESSED and error.details.get("check") == "runs":
                willing.add(arrival.custodian)
            if all(rule.is_qualified(willing) for rule in rules):
                return True
    return False


async def decide_runs(
    sequencer: Sequencer,
    witnesses: Witnesses,
    runs: Sequence[Run],
    may_spend: Callable[[], Awaitable[bool]],
    *,
    has_begun: bool,
) -> bool:
    """Append the leaves that the ledger lacks, if the request ``may_spend`` them. Then wait a few seconds at most until
    custodians have read and cosigned them all. Returns whether it did. A job that ``has_begun`` has decided ones."""

    async def enter(run: Run) -> None:
        try:
            await sequencer.append(run.to_bytes(), _request_id(run))
        except StateError as error:
            if error.reason is not Reason.EXISTS:  # otherwise another request of this worker was faster
                raise

    new = [each for each in runs if await sequencer.find(_request_id(each)) is None]
    # Without new leaves, another rank of this job may have entered them a moment ago.
    if not (await may_spend() if new else runs and not has_begun):
        return False
    await asyncio.gather(*map(enter, new))
    await witnesses.decide()
    return True


def _request_id(run: Run) -> bytes:
    return request_id(Run.TYPE, run.grant_id, run.job_id, run.recipient_sha256)
