"""The ``Reviews`` service: carries requests for grants, held results and decisions between owners.

Owners verify all of it again. The checks here keep others out, and bound what a sender can store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace
from typing import Any, Final

from sqlalchemy import delete, or_, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.api.messages import outcome_message
from keyquorum_coordinator.api.requests.jobs import JobRequests
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.data.tables import DataSetRow
from keyquorum_coordinator.jobs.stored.states import FINAL
from keyquorum_coordinator.sharing.held_results import decisions_for, lock_of
from keyquorum_coordinator.sharing.review_tables import GrantRequestRow, HeldRow, MailboxRow
from keyquorum_coordinator.storage.database import JobRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.index.durable_objects import DurableKind
from keyquorum_coordinator.storage.objects import ObjectStorage, stored
from keyquorum_core.datasets.request import PART_BYTES, REQUEST_SECONDS, GrantRequest, Mailbox
from keyquorum_core.datasets.review import ReviewDecision
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_protos.v1 import reviews_pb2 as pb
from keyquorum_protos.v1 import reviews_pb2_grpc as rpc
from keyquorum_protos.v1.coordinator_pb2 import Outcome
from keyquorum_runtime.rpc.guard import peer_of

REVIEW_ROLES = {"/keyquorum.v1.Reviews/": frozenset({"owner"})}
MAX_WAITING: Final = 16  # requests of one sender
MAX_WAITING_BYTES: Final = 4 << 30
MAX_KEPT: Final = 256  # requests of one sender, with the decided ones
_PAGE: Final = 32
_Context = Any


def _missing() -> StateError:
    return StateError(Reason.NOT_FOUND, "there is no such request or result", next_step="See `keyquorum grant review`.")


def _require_room(own: list[GrantRequestRow], size: int) -> None:
    waiting = [each.size for each in own if not each.decision]
    if len(waiting) >= MAX_WAITING or sum(waiting) + size > MAX_WAITING_BYTES or len(own) >= MAX_KEPT:
        raise RefusedError(
            Reason.QUOTA,
            "you have too many requests",
            expected=f"at most {MAX_WAITING} that wait, with {MAX_WAITING_BYTES} bytes, and {MAX_KEPT} in all",
            actual=f"{len(waiting) + 1} with this one, with {sum(waiting) + size} bytes, and {len(own) + 1} in all",
            next_step="Remove one with `keyquorum grant withdraw ID`. `keyquorum grant review` shows them.",
        )


class ReviewsService(rpc.ReviewsServicer):
    def __init__(self, job_requests: JobRequests, objects: ObjectStorage, clock: Callable[[], float]) -> None:
        self._job_requests, self._objects, self._clock = job_requests, objects, clock
        self._database = job_requests.jobs.database

    async def PutMailbox(self, request: pb.ReviewDocument, context: _Context) -> pb.ReviewDone:
        mailbox = await asyncio.to_thread(Mailbox.open, request.envelope)
        await self._job_requests.revocations.check_signer(mailbox.identity)
        me, name_holders = peer_of(context).name, self._job_requests.revocations.name_holders
        query = select(MailboxRow.envelope).filter_by(owner=me)
        before = await self._database.read(lambda session: session.scalar(query))
        is_other = before is not None and Mailbox.peek(before).identity != mailbox.identity
        signer = mailbox.identity.fingerprint
        # A thief of the TLS key could replace it by one that every sender refuses.
        if is_other and await name_holders.is_stranger(me, signer):
            raise RefusedError(Reason.UNKNOWN_OWNER, f"the signer of this key is not {me}", actual=signer)
        row = MailboxRow(owner=me, envelope=request.envelope)
        await self._change(durable_objects.MAILBOX, me, lambda session: session.merge(row))
        return pb.ReviewDone()

    async def GetMailbox(self, request: pb.ReviewId, context: _Context) -> pb.ReviewDocument:
        query = select(MailboxRow.envelope).filter_by(owner=request.id)
        envelope = await self._database.read(lambda session: session.scalar(query))
        if envelope is None:
            raise StateError(
                Reason.NOT_FOUND,
                f"{request.id[:64]} has published no key for requests",
                next_step="Ask that owner to run `keyquorum grant review` once, or give --identity NAME.pub.json.",
            )
        return pb.ReviewDocument(envelope=envelope)

    async def AddRequest(self, request: pb.ReviewDocument, context: _Context) -> pb.ReviewDone:
        asked, now = await asyncio.to_thread(GrantRequest.open, request.envelope), int(self._clock())
        if asked.sender != peer_of(context).name:
            raise RefusedError(Reason.UNKNOWN_OWNER, "the request names another sender", actual=asked.sender)
        await self._job_requests.revocations.check_signer(asked.sender_identity)
        ended = select(GrantRequestRow.request_id).where(GrantRequestRow.not_after <= now).limit(MAX_KEPT)
        for request_id in await self._database.read(lambda session: list(session.scalars(ended))):
            await self._remove(request_id)

        def enter(session: Session) -> None:
            if session.get(GrantRequestRow, asked.id) is not None:
                return
            named = catalogue.named(asked.owner, asked.data, session)
            if session.scalar(select(DataSetRow.digest).where(named)) is None:
                raise StateError(
                    Reason.NOT_FOUND, f"{asked.owner} has no data set {asked.data}", next_step="Ask for its name."
                )
            _require_room(
                list(session.scalars(select(GrantRequestRow).filter_by(sender=asked.sender))), asked.code_size
            )
            row = GrantRequestRow(
                request_id=asked.id, sender=asked.sender, owner=asked.owner, envelope=request.envelope
            )
            row.size, row.stored, row.decision, row.not_after = asked.code_size, 0, b"", now + REQUEST_SECONDS
            session.add(row)

        await self._change(durable_objects.REQUEST, asked.id, enter)
        return pb.ReviewDone()

    async def WritePart(self, request: pb.ReviewPart, context: _Context) -> pb.ReviewDone:
        row = await self._request(request.id, sender=peer_of(context).name)
        if row is None or row.decision:
            raise _missing()
        if request.offset < row.stored:  # a repeated call
            await self._job_requests.records.save_if_changed(durable_objects.REQUEST, request.id)
            return pb.ReviewDone()
        size = min(PART_BYTES, row.size - row.stored)
        if request.offset != row.stored or len(request.data) != size or not size:
            raise MalformedError(Reason.MALFORMED, "this is not the next part", expected=f"{size} at {row.stored}")
        await stored(self._objects.put, f"requests/{request.id}/{request.offset}", request.data)
        same = update(GrantRequestRow).filter_by(request_id=request.id, stored=request.offset)
        further = same.values(stored=request.offset + size)
        await self._change(durable_objects.REQUEST, request.id, lambda session: session.execute(further))
        if await self._request(request.id) is None:  # it was withdrawn meanwhile, so no quota counts this part
            await self._remove(request.id)
        return pb.ReviewDone()

    async def Withdraw(self, request: pb.ReviewId, context: _Context) -> pb.ReviewDone:
        row = await self._request(request.id, sender=peer_of(context).name)
        if row is None:
            raise _missing()
        asked = await asyncio.to_thread(GrantRequest.open, row.envelope)
        await self._job_requests.revocations.check_owner(asked.sender_identity)
        await self._remove(request.id)
        return pb.ReviewDone()

    async def List(self, request: pb.ReviewId, context: _Context) -> pb.ReviewItems:
        me = peer_of(context).name
        arrived = (GrantRequestRow.owner == me) & (GrantRequestRow.stored == GrantRequestRow.size)
        asked = select(GrantRequestRow).where(
            or_(GrantRequestRow.sender == me, arrived), GrantRequestRow.request_id > request.id
        )
        asked = (
            asked.where(GrantRequestRow.not_after > int(self._clock()))
            .order_by(GrantRequestRow.request_id)
            .limit(_PAGE)
        )
        held = select(HeldRow).join(JobRow).where(HeldRow.reader == JobRow.owner, JobRow.state.in_(FINAL))
        held = held.where(HeldRow.owner == me, HeldRow.job_id > request.id).order_by(HeldRow.job_id).limit(_PAGE)

        def read(session: Session) -> list[pb.ReviewItem]:
            requests = [
                pb.ReviewItem(id=r.request_id, sender=r.sender, owner=r.owner, request=r.envelope, decision=r.decision)
                for r in session.scalars(asked)
            ]
            results = [
                pb.ReviewItem(id=r.job_id, sender=r.reader, owner=r.owner, decision=r.decision)
                for r in session.scalars(held)
            ]
            return sorted([*requests, *results], key=lambda each: each.id)[:_PAGE]

        return pb.ReviewItems(items=await self._database.read(read))

    async def GetHeld(self, request: pb.ReviewId, context: _Context) -> Outcome:
        peer = peer_of(context)
        await self._require_reviewer(request.id, peer.name)
        as_grantee = replace(peer, name=(await self._job_requests.jobs.get(request.id)).owner)
        outcome = outcome_message(*(await self._job_requests.outcome(as_grantee, request.id))[0])
        outcome.decisions.extend(await self._database.read_plain(lambda s: decisions_for(s, request.id, peer.name)))
        return outcome

    async def ReadPart(self, request: pb.ReviewPart, context: _Context) -> pb.ReviewPart:
        me = peer_of(context).name
        row = await self._request(request.id, owner=me)
        if row is None:
            await self._require_reviewer(request.id, me)
            async with aclosing(self._job_requests.artifacts.download(request.id, "result", request.offset)) as pieces:
                return pb.ReviewPart(data=await anext(pieces, b""))
        if row.decision:
            raise StateError(Reason.STATE, "the request was decided, and its code was deleted")
        if request.offset >= row.stored:
            return pb.ReviewPart()
        size = min(PART_BYTES, row.stored - request.offset)
        return pb.ReviewPart(data=await stored(self._objects.get, f"requests/{request.id}/{request.offset}", 0, size))

    async def Decide(self, request: pb.ReviewDocument, context: _Context) -> pb.ReviewDone:
        me, claimed, envelope = peer_of(context).name, ReviewDecision.peek(request.envelope), request.envelope
        row = await self._request(request.id, owner=me)
        if row is None:
            await self._require_reviewer(request.id, me)
            signers = {
                each.name: each.identity for each in (await lock_of(self._job_requests.artifacts, request.id)).reviewers
            }
            # A thief of the TLS key could overwrite an approval with that of another result.
            subject = (await self._job_requests.artifacts.state(request.id, "result")).sha256.hex()
            table = update(HeldRow).filter_by(job_id=request.id, owner=me, reader=claimed.to)
            before = await self._database.read_plain(lambda database: decisions_for(database, request.id, claimed.to))
        else:
            asked = await asyncio.to_thread(GrantRequest.open, row.envelope)
            signers, before = {me: asked.owner_identity}, [row.decision] if row.decision else []
            subject, table = asked.digest, update(GrantRequestRow).filter_by(request_id=request.id)
        if me not in await asyncio.to_thread(ReviewDecision.among, [envelope], subject, claimed.to, signers):
            raise RefusedError(Reason.SIGNATURE_MISSING, "this is not your decision about this item")
        await self._job_requests.revocations.check_signer(signers[me])
        if not claimed.approved and any(
            each.owner == me and each.approved for each in map(ReviewDecision.peek, before)
        ):
            raise StateError(
                Reason.STATE,
                "you have approved it already",
                next_step="A grant can be revoked with `keyquorum grant revoke`. A result cannot be taken back.",
            )
        if row is not None:
            await stored(self._objects.clear, f"requests/{request.id}")
        kind = durable_objects.JOB if row is None else durable_objects.REQUEST
        await self._change(kind, request.id, lambda session: session.execute(table.values(decision=envelope)))
        return pb.ReviewDone()

    async def _request(self, request_id: str, **party: str) -> GrantRequestRow | None:
        def read(session: Session) -> GrantRequestRow | None:
            row = session.scalar(select(GrantRequestRow).filter_by(request_id=request_id, **party))
            session.expunge_all()
            return row

        return await self._database.read(read)

    async def _require_reviewer(self, job_id: str, name: str) -> None:
        query = select(HeldRow.job_id).filter_by(job_id=job_id, owner=name).limit(1)
        if await self._database.read(lambda session: session.scalar(query)) is None:
            raise _missing()

    async def _remove(self, request_id: str) -> None:
        await stored(self._objects.clear, f"requests/{request_id}")
        removal = delete(GrantRequestRow).filter_by(request_id=request_id)
        await self._change(durable_objects.REQUEST, request_id, lambda session: session.execute(removal))

    async def _change(self, kind: DurableKind, own_id: str, work: Callable[[Session], object]) -> None:
        def change(session: Session) -> None:
            work(session)
            durable_objects.changed(session, kind, own_id)

        await self._database.write(change)
        await self._job_requests.records.save(kind, own_id)
