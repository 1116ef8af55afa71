"""The gRPC service ``ChangeRecorder``: checks who may enter and read which change."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.admin.status.dry_runs import DryRunClient
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.contents import unpadded
from keyquorum_coordinator.sharing.approval_requests import approval_requests
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.changes import cancellations, transfers
from keyquorum_core.changes.approvals import Approval, ApprovalRequest
from keyquorum_core.changes.delegations import STORE, SUBMIT, Delegation, Delegations, only_the_teams_key
from keyquorum_core.changes.owners import DataSetValue, JobCancellation, Notice, ServiceValue, open_owners
from keyquorum_core.changes.statement import LedgerStatement, Question
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, verify_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_protos.v1 import changes_pb2 as pb
from keyquorum_protos.v1 import changes_pb2_grpc as rpc
from keyquorum_runtime.rpc.changes import read_question
from keyquorum_runtime.rpc.guard import AuthenticatedPeer, peer_of

CHANGE_ROLES: Final = {
    "/keyquorum.v1.Changes/Enter": frozenset({"owner", "operator"}),
    "/keyquorum.v1.Changes/State": frozenset({"owner", "operator", "worker"}),
}
_PUBLIC: Final = frozenset({ROSTER.kind, transfers.KIND})
"""The kinds of changes that every caller may read."""
_AS_ITSELF: Final = ApprovalRequest, JobCancellation
"""The changes that a delegate signs under its own identity."""
_MAX_CONTENTS: Final = 32 << 20
_Context = Any


class ChangesService(rpc.ChangesServicer):
    """``clock`` returns unix seconds. ``noticed`` follows each data notice, ``delegated`` each list of delegations, and
    ``approved`` each approval."""

    def __init__(
        self,
        changes: ChangeRecorder,
        fanout: Fanout,
        database: Database,
        clock: Callable[[], float],
        revocations: RevocationsInForce,
        noticed: Callable[[], None] = lambda: None,
        outlook: DryRunClient | None = None,
        delegated: Callable[[str], None] = lambda owner: None,
        approved: Callable[[], None] = lambda: None,
    ) -> None:
        self._approved = approved
        self._requests: dict[str, tuple[int, str]] = {}
        self._delegated = delegated
        self._outlook = outlook
        self._revocations = revocations
        self._check_signer = revocations.check_signer
        self._noticed = noticed
        self._changes = changes
        self._fanout = fanout
        self._database = database
        self._clock = clock

    async def Enter(self, request: pb.EnterChangeRequest, context: _Context) -> pb.StateResponse:
        peer, question = peer_of(context), _question_of(peer_of(context), request.question)
        # A question about an unknown owner takes long, and releases would wait behind it.
        if question.owner not in ("", peer.name):
            raise RefusedError(Reason.UNKNOWN_OWNER, "the question is about another owner", expected=peer.name)
        kind = (await asyncio.to_thread(peek_bulletin, request.content)).kind
        if kind in (transfers.KIND, transfers.ACCEPTANCE):
            await (self._check_transfer if kind == transfers.KIND else self._check_acceptance)(peer, request)
            return await self._enter(request, question)
        if peer.role == "owner":
            return await self._enter_owners(peer, request, question)
        if kind == REVOCATIONS.name:
            async with self._revocations.entering(request.content) as stopped:
                answer = await self._enter(request, question)
            answer.stopped_jobs.extend(job.job_id for job in stopped)
            return answer
        # Every custodian stores even a void change permanently.
        self._require_cluster(await asyncio.to_thread(_open_operators, request.content, self._fanout.roster))
        return await self._enter(request, question)

    async def _enter(self, request: pb.EnterChangeRequest, question: Question) -> pb.StateResponse:
        return await self._changes.enter_and_ask(request.content, question, restricts=request.restricts)

    async def _enter_owners(
        self, peer: AuthenticatedPeer, request: pb.EnterChangeRequest, question: Question
    ) -> pb.StateResponse:
        change, value = await asyncio.to_thread(open_owners, request.content)
        self._require_cluster(change)
        if value.owner != peer.name:
            raise RefusedError(Reason.UNKNOWN_OWNER, "the change is another owner's", expected=peer.name)
        # A delegate could store changes under its team's name, with an identity of its own.
        if peer.delegation is not None and value.acting is None and not isinstance(value, _AS_ITSELF):
            raise only_the_teams_key(peer.name)
        # It could show approvers a request in the name of its team or of a colleague.
        if peer.delegation is not None and isinstance(value, ApprovalRequest) and value.delegate != peer.actor:
            raise only_the_teams_key(peer.name)
        if peer.delegation is not None and isinstance(value, JobCancellation):
            peer.delegation.require_action(SUBMIT)
        if peer.delegation is not None and isinstance(value, DataSetValue):  # the change would be void
            peer.delegation.require_action(STORE)
            peer.delegation.require_name(value.name)
            await self._require_covered(peer.delegation, value)
        await self._check_signer(value.identity, value.signer)
        answer = await self._enter(request, question)
        await self._revocations.authority.current()  # the caller's next list must show what this change has ended
        if isinstance(value, Delegations):
            self._delegated(value.owner)
        if isinstance(value, Approval) and not value.refusal:
            self._approved()
        if isinstance(value, Notice):
            self._noticed()
        return answer

    async def _require_covered(self, delegation: Delegation, value: DataSetValue) -> None:
        """The ledger does not know the classifications of the data sets that have this name."""
        for header in await self._database.read(partial(catalogue.headers_named, value.owner, value.name)):
            # A member could take the name from data beyond its limits, and so end all its grants for good.
            delegation.require_data(header)

    async def _check_transfer(self, peer: AuthenticatedPeer, request: pb.EnterChangeRequest) -> None:
        change, found = await asyncio.to_thread(transfers.open_transfer, request.content, self._fanout.roster)
        self._require_cluster(change)
        if not found.by_operators:
            if (peer.role, peer.name, peer.actor) != ("owner", found.owner, ""):
                raise RefusedError(Reason.UNKNOWN_OWNER, "the transfer is another owner's", expected=found.owner)
            await self._check_signer(found.identity, None)

    async def _check_acceptance(self, peer: AuthenticatedPeer, request: pb.EnterChangeRequest) -> None:
        change, found = await asyncio.to_thread(transfers.open_acceptance, request.content, self._fanout.roster)
        self._require_cluster(change)
        if (peer.role, peer.name, peer.actor) != ("owner", found.owner, ""):
            raise RefusedError(Reason.UNKNOWN_OWNER, "the acceptance is another owner's", expected=found.owner)
        await self._check_signer(found.identity, None)

    def _require_cluster(self, change: Bulletin) -> None:
        own = self._fanout.roster.cluster_id
        if change.cluster_id != own:
            raise RefusedError(
                Reason.BULLETIN, "the change is for another cluster", expected=own, actual=change.cluster_id
            )

    async def State(self, request: pb.StateRequest, context: _Context) -> pb.StateResponse:
        if request.rosters_after:
            return pb.StateResponse(contents=await self._changes.contents.rosters(request.rosters_after))
        if request.approval_requests:
            peer = peer_of(context)
            delegate = "" if peer.delegation is None else peer.delegation.name
            found = partial(approval_requests, peer.name, delegate, int(self._clock()), known=self._requests)
            return pb.StateResponse(contents=await self._database.read(found) if peer.role == "owner" else {})
        question = _question_of(peer_of(context), request.question)
        if question.outlook and self._outlook is not None:
            return await self._outlook.ask(question, peer_of(context))
        answer = await self._changes.ask(question, quorum_only=request.quorum_only)
        # A worker's host could learn the names of all owners.
        if question.owner and peer_of(context).role == "worker":
            await asyncio.to_thread(_hide_owners, answer)
        if question.owner and (team := peer_of(context).team) is not None:
            answer.team = team.to_bytes()
        if not request.contents:
            return answer
        statements, size = await asyncio.to_thread(self._changes.verified, question, answer), 0
        naming: dict[str, set[str]] = defaultdict(set)
        for name, statement in statements.valid.items():
            for topic in statement.topics:
                for digest in {topic.newest, topic.decided} - {""}:
                    naming[digest].add(name)
        # One lying custodian could name changes that only it has, and send them slowly.
        for digest in sorted(each for each, names in naming.items() if self._fanout.quorum.is_qualified(names)):
            row = await self._changes.contents.find(digest)
            if row is None or not _may_read(peer_of(context), row, question):
                continue
            content = await unpadded(row.content)
            if size + len(content) <= _MAX_CONTENTS:
                answer.contents[digest] = content
                size += len(content)
        return answer


def _question_of(peer: AuthenticatedPeer, message: pb.Question) -> Question:
    # An owner could learn about the jobs and machines of others.
    if message.subject and peer.role != "operator":
        raise RefusedError(Reason.ROLE, "only operators may ask about subjects", expected="operator", actual=peer.role)
    if message.owner and message.outlook and peer.role == "worker":  # this way has no :func:`_hide_owners`
        raise RefusedError(Reason.ROLE, "workers may not ask about owners in a dry run", actual=peer.role)
    return read_question(message)


def _hide_owners(answer: pb.StateResponse) -> None:
    """Remove the statements that list owners, because they do not know the one in the question."""
    for name, envelope in list(answer.statements.items()):
        with suppress(KeyquorumError):
            if not LedgerStatement.peek(envelope).owners:
                continue
        del answer.statements[name]
        answer.problems[name] = "it does not know this owner"


def _open_operators(content: bytes, roster: Roster) -> Bulletin:
    kind = peek_bulletin(content).kind
    if kind == cancellations.KIND:
        return cancellations.open_cancellation(content, roster)[0]
    operators = roster.operator_identities()
    return verify_bulletin(content, kind, operators, roster.operator_threshold, cluster=roster.cluster)


def _may_read(peer: AuthenticatedPeer, row: ChangeRow, question: Question) -> bool:
    """A grantee can name another owner's topic, but must not learn who else has a grant."""
    # A delegate could read the manifest in the newest request of its team or of a colleague.
    if peer.delegation is not None and row.kind == ApprovalRequest.KIND:
        return (row.owner, ApprovalRequest.of(row.content).delegate) == (peer.name, peer.actor)
    # An agent checks that its service is listed.
    if peer.role == "worker" and row.kind == ServiceValue.KIND:
        value = ServiceValue.of(row.content)
        # A host could take the list's tag from a leaf, and learn the owner and the name. No leaf has this mark's tag.
        return value.cleared.tag in question.topics
    if row.owner and row.kind not in _PUBLIC:
        return peer.role == "owner" and row.owner == peer.name
    return peer.role == "operator" or row.kind in _PUBLIC
