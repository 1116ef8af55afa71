"""Asks the custodians what they would release, for a caller's status and for the metrics (docs/spec/outlook.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import grpc.aio

from keyquorum_coordinator.admin.status.stored_subjects import ListedSubject, Subjects
from keyquorum_coordinator.background import SharedComputation
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1 import changes_pb2
from keyquorum_protos.v1 import outlook_pb2 as pb
from keyquorum_protos.v1.advice_pb2_grpc import PolicyAdviceStub
from keyquorum_runtime.readiness.subjects import split_handles
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from keyquorum_runtime.waiting import end_tasks

_WAIT_SECONDS: Final = 1.0
_CALL_SECONDS: Final = 30.0


class DryRunClient:
    """Shows each custodian the documents that it lacks, and then asks for its statement."""

    def __init__(self, subjects: Subjects, fanout: Fanout, changes: ChangeRecorder) -> None:
        self._subjects = subjects
        self._listed = SharedComputation(subjects.all)
        self._fanout = fanout
        self._changes = changes
        self._showing: dict[str, asyncio.Task[None]] = {}

    async def ask(self, question: Question, peer: AuthenticatedPeer | None) -> changes_pb2.StateResponse:
        """The statements about what ``peer`` may know of, NOT VERIFIED. Without a peer, about everything."""
        if peer is not None and peer.role not in ("owner", "operator"):
            return await self._changes.ask(replace(question, outlook=False))
        listed = await self._listed.get()
        links = [link for link in self._fanout.links.values() if link.connected]
        for link in links:
            if link.id not in self._showing or self._showing[link.id].done():
                self._showing[link.id] = asyncio.create_task(self._show(link, listed))
        if links:  # after a custodian's start, this goes on in the background
            await asyncio.wait([self._showing[link.id] for link in links], timeout=_WAIT_SECONDS)
        if peer is not None and peer.role == "owner":
            listed = [each for each in listed if peer.name in each.owners]
        answer = await self._changes.ask(question, b"".join([each.handle for each in listed]))
        answer.subjects.extend([each.subject for each in listed])
        return answer

    async def _show(self, link: CustodianLink, listed: Sequence[ListedSubject]) -> None:
        unshown = {each.handle: each for each in listed}
        request = pb.ShowSubjectsRequest(handles=b"".join(unshown))
        try:
            while True:
                answer = await PolicyAdviceStub(link.channel).ShowSubjects(request, timeout=_CALL_SECONDS)
                # A custodian could ask for the same documents for ever.
                wanted = [unshown[each] for each in split_handles(answer.missing) if each in unshown]
                documents = await self._subjects.documents(wanted) if wanted else []
                if not documents:
                    return
                for each in documents:
                    del unshown[each.handle]
                request = pb.ShowSubjectsRequest(documents=documents, handles=b"".join(unshown))
        except (grpc.aio.AioRpcError, KeyquorumError):
            return  # its statement then says what it has not judged

    async def close(self) -> None:
        await end_tasks(self._showing.values())
