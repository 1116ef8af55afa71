"""Answers the messages of a release stream. A message contains one request or a group of requests.

The gate and the witness make all decisions. Neighbouring releases of one message are recorded with one commit
(:meth:`~keyquorum_custodian.release.gate.Gate.release_together`), but each can fail by itself.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from typing import Final

from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.job.manifest import open_manifest, peek_manifest
from keyquorum_core.release.protocol import CustodianAnswer, ReleaseEntry
from keyquorum_custodian.decide.release.request import NO_FIRST_LEAF, FirstEntry, Inclusion
from keyquorum_custodian.keys.seeds import Computed, TokenNeeded
from keyquorum_custodian.ledger.witness import CheckpointUpdate, CosignedNote, Tail
from keyquorum_custodian.metrics import CustodianMetrics
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.release.gate import ReleaseRequest
from keyquorum_custodian.server.calls.statements import state
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime import tracing
from keyquorum_runtime.rpc.changes import read_question
from keyquorum_runtime.rpc.errors import from_status, to_status
from keyquorum_runtime.system.logs import logger, report

MAX_GROUP: Final = 16
"""The most requests in one message. All of them are answered together, so the first waits for the last."""


class Answering:
    """Answers requests for one custodian. Use it from one thread only."""

    def __init__(self, node: CustodianNode, metrics: CustodianMetrics) -> None:
        self._node = node
        self._metrics = metrics
        self._log = logger()
        self._traced = tracing.enabled("custodian")

    def answer(self, request: pb.ReleaseRequest) -> pb.ReleaseAnswer:
        """Answer a message. This never raises: the answer then contains a refusal."""
        if not request.group:
            return self._answers([request])[0]
        if len(request.group) > MAX_GROUP:
            return self._refuse(request, _group_too_large(len(request.group)))
        return pb.ReleaseAnswer(group=self._answers(request.group))

    def turn_away(self, request: pb.ReleaseRequest, error: KeyquorumError) -> pb.ReleaseAnswer:
        """Refuse each request of a message without looking at it."""
        answers = [
            pb.ReleaseAnswer(request_id=asked.request_id, custodian=self._node.config.id, refusal=to_status(error))
            for asked in request.group[:MAX_GROUP] or [request]
        ]
        return pb.ReleaseAnswer(group=answers) if request.group else answers[0]

    async def answer_with_token(self, request: pb.ReleaseRequest) -> pb.ReleaseAnswer:
        """:meth:`answer` for releases whose seeds are in a hardware module. The event loop continues while the module
        computes. All checks are then made again."""
        started = time.perf_counter()
        asked = list(request.group) or [request]
        computed: dict[bytes, dict[int, bytes]] = {}
        outcomes = self._outcomes(asked, computed)
        # There is one round for the job's key, and one for each epoch of its data sets.
        while needed := {at: each for at, each in enumerate(outcomes) if isinstance(each, TokenNeeded)}:
            for position, need in needed.items():
                try:
                    if need.context not in computed:
                        computed[need.context] = await need.compute()
                except Exception as error:
                    outcomes[position] = error
            again = [position for position in needed if isinstance(outcomes[position], TokenNeeded)]
            for position, outcome in zip(again, self._outcomes([asked[each] for each in again], computed), strict=True):
                outcomes[position] = outcome
        answers = [self._released(*each) for each in zip(asked, outcomes, strict=True)]
        self._measure(asked, answers, started)
        return pb.ReleaseAnswer(group=answers) if request.group else answers[0]

    def _answers(self, requests: Sequence[pb.ReleaseRequest]) -> list[pb.ReleaseAnswer]:
        """Answer each request, in order. Neighbouring releases share one commit."""
        answers: list[pb.ReleaseAnswer] = []
        side_by_side: list[pb.ReleaseRequest] = []
        for request in requests:
            if request.group:
                answers += self._releases(side_by_side)
                answers.append(self._refuse(request, _group_too_large(len(request.group))))
            elif request.HasField("update") and not request.leaf:
                answers += self._releases(side_by_side)
                answers.append(self._witness(request))
            else:
                side_by_side.append(request)
                continue
            side_by_side = []
        return answers + self._releases(side_by_side)

    def _releases(self, requests: Sequence[pb.ReleaseRequest]) -> list[pb.ReleaseAnswer]:
        if not requests:
            return []
        started = time.perf_counter()
        answers = [self._released(*each) for each in zip(requests, self._outcomes(requests), strict=True)]
        self._measure(requests, answers, started)
        return answers

    def _measure(self, asked: Sequence[pb.ReleaseRequest], answers: Sequence[pb.ReleaseAnswer], started: float) -> None:
        seconds = time.perf_counter() - started
        for answer in answers:
            if answer.HasField("share"):
                self._metrics.release_seconds.observe(seconds)
        if self._traced:
            for request, answer in zip(asked, answers, strict=True):
                _trace(request, answer, seconds)

    def _outcomes(
        self, requests: Sequence[pb.ReleaseRequest], computed: Computed | None = None
    ) -> list[CustodianAnswer | Exception]:
        try:
            return self._node.gate.release_together([_request(each) for each in requests], computed)
        except Exception as error:
            # One failed request must not end the stream, because other requests wait for answers on it.
            return [error] * len(requests)

    def _released(self, request: pb.ReleaseRequest, outcome: CustodianAnswer | Exception) -> pb.ReleaseAnswer:
        if isinstance(outcome, Exception):
            return self._refuse(request, outcome)
        self._node.releases += 1
        self._metrics.releases.inc()
        return pb.ReleaseAnswer(
            request_id=request.request_id,
            custodian=outcome.custodian,
            share=pb.Share(
                key_id=outcome.key_id,
                epoch=outcome.epoch,
                window=outcome.window,
                sealed=outcome.sealed,
                signature=outcome.signature,
                identity_signature=outcome.identity_signature,
            ),
        )

    def _refuse(self, request: pb.ReleaseRequest, error: Exception, *, as_witness: bool = False) -> pb.ReleaseAnswer:
        if not isinstance(error, KeyquorumError):
            reference = secrets.token_hex(8)
            report("/keyquorum.v1.Custodian/Release", reference, error)
            error = KeyquorumError(
                Reason.INTERNAL, f"unexpected error; see reference {reference} in this custodian's log"
            )
        if not as_witness:
            self._node.refusals += 1
            counter = self._metrics.drill_refusals if self._is_drill(request) else self._metrics.refusals
            counter.labels(str(error.reason)).inc()
        what = "checkpoint refused" if as_witness else "release refused"
        # Another coordinator has shown this custodian more of the ledger. The sender continues from there.
        log = self._log.debug if error.reason is Reason.LEDGER_CONFLICT else self._log.warning
        log(what, request=request.request_id[:64], **error.as_dict())
        return pb.ReleaseAnswer(request_id=request.request_id, custodian=self._node.config.id, refusal=to_status(error))

    def _is_drill(self, request: pb.ReleaseRequest) -> bool:
        """Whether the drill identity has signed this job for a canary key. Such a request can get no real key."""
        try:
            claimed = peek_manifest(request.manifest)
            if not self._node.owners.for_drills(claimed.owner) or claimed.key_id not in self._node.epochs.canaries():
                return False
            # An attacker could name the drill identity, so that its forgeries raise no alert.
            open_manifest(request.manifest, self._node.owners.identity(claimed.owner))
        except KeyquorumError:
            return False
        return True

    def _witness(self, request: pb.ReleaseRequest) -> pb.ReleaseAnswer:
        try:
            return self._cosign(request)
        except Exception as error:
            return self._refuse(request, error, as_witness=True)

    def _cosign(self, request: pb.ReleaseRequest) -> pb.ReleaseAnswer:
        lines = self._node.witness.serve(_update(request.update), cosign=request.update.cosign)
        return pb.ReleaseAnswer(
            request_id=request.request_id,
            custodian=self._node.config.id,
            cosignatures="".join(line.line() for line in lines).encode(),
            statement=self._statement(request.update),
        )

    def _statement(self, update: pb.CheckpointUpdate) -> bytes:
        if not update.HasField("question"):
            return b""
        try:
            return state(self._node, read_question(update.question)).sign(self._node.identity)
        except KeyquorumError:  # the update itself has succeeded. The coordinator asks again, and gets the reason
            return b""


def _trace(request: pb.ReleaseRequest, answer: pb.ReleaseAnswer, seconds: float) -> None:
    try:
        job = ReleaseEntry.parse(request.leaf).job_id
    except KeyquorumError:
        return  # the request names no job
    refusal = from_status(answer.refusal) if answer.HasField("refusal") else None
    tracing.Span(
        "custodian",
        "decide",
        job,
        parent=request.request_id,
        seconds=seconds,
        custodian=answer.custodian,
        check=str(refusal.details.get("check", "")) if refusal else "",
    ).end(refusal)


def _group_too_large(size: int) -> MalformedError:
    return MalformedError(
        Reason.TOO_LARGE,
        "the message contains too many release requests, or a group inside a group",
        expected=f"at most {MAX_GROUP} requests, and none of them a group",
        actual=size,
    )


def _request(request: pb.ReleaseRequest) -> ReleaseRequest:
    return ReleaseRequest(
        request.manifest,
        request.evidence,
        request.leaf,
        Inclusion(request.leaf_index, request.tree_size, tuple(request.inclusion_proof)),
        _update(request.update) if request.HasField("update") else None,
        request.presentation,
        _first_entry(request) if request.first_leaf else NO_FIRST_LEAF,
        tuple(DataInput(each.header, each.grant) for each in request.data),
        request.unheard,
    )


def _first_entry(request: pb.ReleaseRequest) -> FirstEntry:
    proof = tuple(request.first_inclusion_proof)
    return FirstEntry(request.first_leaf, Inclusion(request.first_leaf_index, request.tree_size, proof))


def _update(update: pb.CheckpointUpdate) -> CheckpointUpdate:
    return CheckpointUpdate(
        update.old_size,
        tuple(update.consistency_proof),
        update.checkpoint,
        update.cosigned,
        tuple(update.cosigned_proof),
        tuple(CosignedNote(each.note, tuple(each.proof)) for each in update.vouched),
        Tail(update.first, tuple(update.leaves), tuple(update.contents)) if update.leaves else None,
    )
