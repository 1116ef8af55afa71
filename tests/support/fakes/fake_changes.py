"""The service ``Changes`` of :mod:`tests.support.fake_coordinator`, with the custodians' signed statements.

All custodians have read the same ledger, and have committed all of it. They judge entered changes by the real rules.
They keep no history hash, so tests of forks and rollbacks need the real custodians in ``tests/support/bed``.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from keyquorum_core.ceremony.certified import read_certificate
from keyquorum_core.changes.epochs import ERASED, EpochRange, epoch_topic, key_topic
from keyquorum_core.changes.rules import NO_HISTORY, effect_of, ledger_entry_of
from keyquorum_core.changes.state import Effect, InForce
from keyquorum_core.changes.statement import LedgerStatement, Question, TopicState
from keyquorum_core.changes.topics import ROSTER, Topic
from keyquorum_core.encoding import jcs
from keyquorum_core.ledger.log_trust import DECISION_AGE
from keyquorum_protos.v1 import changes_pb2 as pb
from keyquorum_protos.v1 import changes_pb2_grpc as rpc
from keyquorum_protos.v1.custodian_pb2 import DescribeResponse
from keyquorum_protos.v1.outlook_pb2 import Outlook, Verdict
from keyquorum_runtime.readiness.subjects import ANY, ANY_KEY, classification
from keyquorum_runtime.rpc.changes import read_question
from tests.support.client_world import OWNER, World

if TYPE_CHECKING:
    from tests.support.fake_coordinator import FakeCoordinator

_PERMITS_EVERYTHING = Outlook(
    subjects=[ANY_KEY, classification(ANY)], needs_of=[0, 0], verdict_of=[0, 0], needs=[b""], verdicts=[Verdict()]
)


class CommittedState:
    """The :class:`LedgerState` after some valid changes."""

    def __init__(self, world: World, now: int) -> None:
        """At first it has only the world's roster."""
        self.roster = world.roster
        self.cluster_id = world.roster.cluster_id
        self.time = now
        self._owner = world.owner.public
        self.contents: dict[str, bytes] = {}
        """The envelope of each change, by its digest."""
        self._newest: dict[str, InForce] = {}
        self.apply(Effect(ROSTER, world.roster.digest, str(world.roster.version)), world.roster_envelope)

    def apply(self, effect: Effect, content: bytes) -> None:
        for topic, value in {effect.topic: effect.value, **effect.derived_entries}.items():
            self._newest[topic.tag] = InForce(effect.digest, value, len(self.contents), lambda: content)
        self.contents[effect.digest] = content

    def newest(self, topic: Topic) -> InForce | None:
        return self._newest.get(topic.tag)

    def statement(self, question: Question) -> LedgerStatement:
        """The unsigned answer of every custodian."""
        committed = tuple(digest for digest in question.changes if digest in self.contents)
        return LedgerStatement(
            cluster_id=self.cluster_id,
            nonce=question.nonce,
            roster=self.roster.digest,
            ledger_roster=self.roster.digest,
            size=len(self.contents),
            decided_size=len(self.contents),
            time=self.time,
            decided_at=self.time,
            max_decision_age=DECISION_AGE,
            ledger_time=self.time,
            decided_time=self.time,
            history=NO_HISTORY,
            knows=question.history,
            knows_decided=True,
            topics=tuple(map(self._state_of, question.topics)),
            asked=question.changes,
            applied=committed,
            decided=committed,
            subject=question.subject,
            owner=question.owner,
            owner_fingerprint=self._owner.fingerprint if question.owner == OWNER else "",
            owners=(OWNER,) if question.owner not in ("", OWNER) else (),
        )

    def _state_of(self, tag: str) -> TopicState:
        entry = self._newest.get(tag)
        if entry is None:
            return TopicState(tag)
        return TopicState(tag, entry.digest, entry.value, entry.digest, entry.value)


class FakeChanges(rpc.ChangesServicer):
    """The ledger has the world's roster, the coordinator's ``committed_epochs``, and the changes that were entered."""

    def __init__(self, coordinator: FakeCoordinator) -> None:
        self._coordinator = coordinator
        self._entered: list[tuple[Effect, bytes]] = []

    async def Enter(self, request: pb.EnterChangeRequest, context: Any) -> pb.StateResponse:
        state = self._state()
        entry = ledger_entry_of(request.content, state.time)
        effect = effect_of(entry, request.content, state, state.contents.__contains__)
        if isinstance(effect, Effect):
            self._entered.append((effect, request.content))
        return self.answer(read_question(request.question))

    async def State(self, request: pb.StateRequest, context: Any) -> pb.StateResponse:
        if not request.HasField("question"):  # there are no later rosters, and no requests for approvals
            return pb.StateResponse()
        return self.answer(read_question(request.question), with_contents=request.contents)

    def answer(self, question: Question, *, with_contents: bool = False) -> pb.StateResponse:
        """The statements of all reachable custodians."""
        state = self._state()
        common = state.statement(question)
        response = pb.StateResponse(contents=state.contents if with_contents else {})

        def attach(data: bytes) -> str:
            digest = hashlib.sha256(data).hexdigest()
            response.contents[digest] = data
            return digest

        status = self._coordinator.status_message()
        for custodian in status.custodians:
            name, statement = custodian.health.custodian, common
            is_hanging = custodian.described_at < status.now
            if is_hanging or not custodian.health.reachable:
                response.problems[name] = "no answer"
                continue
            if question.status:
                epochs = attach(self._epoch_list(custodian.described).SerializeToString())
                custodian.described.ClearField("keys")
                statement = replace(common, description=attach(custodian.described.SerializeToString()), epochs=epochs)
            if question.outlook:
                statement = replace(statement, outlook=attach(_PERMITS_EVERYTHING.SerializeToString()))
            response.statements[name] = statement.sign(self._coordinator.world.custodians[name].identity)
        return response

    def _state(self) -> CommittedState:
        state = CommittedState(self._coordinator.world, int(self._coordinator.clock()))
        epochs = self._coordinator.committed_epochs()
        for key in epochs:
            _, certificate = read_certificate(key.certificate)
            state.apply(
                Effect(key_topic(key.key_id), certificate.digest, str(EpochRange(1, key.epoch))), key.certificate
            )
        for effect, content in self._entered:
            state.apply(effect, content)
        for key in epochs:
            if key.state == "destroyed":
                topic = epoch_topic(key.key_id, key.epoch)
                state.apply(Effect(topic, topic.tag, ERASED), b"")
        return state

    def _epoch_list(self, described: DescribeResponse) -> pb.EpochList:
        """The epochs in a custodian's description, with the terms of their certificates."""
        certificates = {(key.key_id, key.epoch): key.certificate for key in self._coordinator.committed_epochs()}
        message = pb.EpochList()
        for held in described.keys:
            plan = read_certificate(certificates[held.key_id, held.epoch])[1].plan
            message.epochs.add(
                key_id=held.key_id,
                epoch=held.epoch,
                certificate_digest=held.certificate_digest,
                ceremony_id=plan.ceremony_id,
                created_at=plan.created_at,
                retired_at=held.retired_at,
                terms=len(message.terms),
            )
            terms = {
                "absent": [],
                "custodians": [
                    {"id": member.id, "jurisdiction": member.jurisdiction} for member in plan.quorum.committee
                ],
                "policy": plan.policy.as_dict(),
                "quorum": plan.quorum.rule,
                "roster_digest": plan.roster_digest,
                "suite": plan.suite,
            }
            message.terms.append(jcs.dumps(terms))
        return message
