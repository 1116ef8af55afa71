"""An owner's changes under a roster that names no minimum cluster version: custodians confirm them with receipts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

from keyquorum.cluster.change_outcomes import CommandReport
from keyquorum.cluster.session import Session
from keyquorum.data.notices import NoticeClient
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.data_notice import DataNotice
from keyquorum_core.legacy.grant_revocation import GrantRevocation
from keyquorum_core.legacy.signed_notices import open_receipts, sign_notice
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1 import sealing_pb2
from keyquorum_protos.v1.custodian_pb2 import RevokeGrantRequest
from keyquorum_protos.v1.data_notices_pb2_grpc import DataNoticesStub
from keyquorum_runtime.rpc.unverified import UnverifiedValue, to_verify


class OlderNoticeClient(NoticeClient):
    async def require_epoch(self, key_id: str, epoch: int) -> None:
        """The custodians refuse a notice about an epoch that they lack."""

    def shared_report(self) -> AbstractContextManager[CommandReport | None]:
        return nullcontext()

    async def send(self, notices: Sequence[DataNotice], owner: LoadedKeys, report: CommandReport | None) -> None:
        for notice in notices:
            await _record_notice(self._session, notice, owner)


async def _record_notice(session: Session, notice: DataNotice, owner: LoadedKeys) -> None:
    """Send a data notice to the custodians. Raises ``NO_QUORUM`` unless a quorum signs receipts."""
    profile, connection = session.profile, session.connection("owner")
    custodians = {each.id: each.identity for each in profile.roster.custodians}
    request = pb.RecordNoticeRequest(notice=await asyncio.to_thread(sign_notice, notice, owner.identity))
    answer = to_verify(await connection.unary(DataNoticesStub(connection.channel).Record, request))
    receipts = {each.custodian: each.receipt for each in answer.receipts}
    stored = await asyncio.to_thread(open_receipts, notice, receipts, custodians)
    if not profile.quorum.is_qualified(stored):
        problems = {each.custodian: each.problem[:200] for each in answer.receipts}
        raise UnavailableError(
            Reason.NO_QUORUM,
            f"too few custodians have confirmed the notice about key {notice.key_id} epoch {notice.epoch}",
            expected=profile.quorum.words(),
            actual=", ".join(stored) or "none",
            next_step="Try again when more custodians answer.",
            details={name: problems.get(name) or "no valid receipt" for name in custodians if name not in stored},
        )


async def revoke_grant(session: Session, grant_id: str) -> None:
    """Send the revocation of a grant to every custodian. Raises as :func:`require_receipts`."""
    owner, connection = await session.unlocked("owner"), session.connection("owner")
    revocation = GrantRevocation(session.profile.cluster, owner.name, grant_id)
    request = RevokeGrantRequest(revocation=revocation.sign(owner.identity))
    require_receipts(
        session.profile.roster, revocation, await connection.unary(connection.sealing.RevokeGrant, request)
    )


def require_receipts(
    roster: Roster, revocation: GrantRevocation, claimed: UnverifiedValue[sealing_pb2.RevokeGrantResponse]
) -> None:
    """Raise :class:`UnavailableError` (``NO_QUORUM``) unless every custodian has signed a receipt."""
    answer = to_verify(claimed)
    missing = {
        each.id: answer.problems.get(each.id, "no valid receipt")
        for each in roster.custodians
        if not revocation.is_receipt(answer.receipts.get(each.id, b""), each.identity)
    }
    if missing:
        raise UnavailableError(
            Reason.NO_QUORUM,
            f"the revocation is not complete: {', '.join(missing)} did not confirm it",
            next_step="Revoke it again when they answer. Until then, a hostile coordinator may use it.",
            details=missing,
        )
