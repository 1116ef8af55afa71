"""Finds the grant that lets the caller decrypt another owner's data set (docs/spec/grant.md, "Decrypting")."""

from __future__ import annotations

from keyquorum.cluster.session import Session
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_protos.v1.sealing_pb2 import ListGrantsRequest
from keyquorum_runtime.rpc.unverified import hint


async def grant_to_decrypt(session: Session, header: DataSetHeader) -> bytes:
    """The envelope of the newest such grant, NOT VERIFIED: custodians judge it. Raises ``UNKNOWN_OWNER``."""
    connection, me, about = session.connection("owner"), session.profile.principal("owner").name, header.description
    found, after = list[tuple[bool, int, bytes]](), ""
    while True:
        page = hint(await connection.unary(connection.sealing.ListGrants, ListGrantsRequest(after=after))).grants
        grants = [(Grant.peek(each.grant), each) for each in page]
        found += [
            (not stored.revoked, grant.issued_at, stored.grant)
            for grant, stored in grants
            if grant.decrypt and (grant.data_sha256, grant.to) == (header.digest, me)
        ]
        if not grants or grants[-1][0].id <= after:
            break
        after = grants[-1][0].id
    if not found:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the data set belongs to another owner",
            expected=me,
            actual=about.owner,
            next_step=f"As a member of its team, set KEYQUORUM_FOR={about.owner}. "
            f"Otherwise ask {about.owner} for `keyquorum grant create --decrypt`.",
        )
    return max(found)[2]
