"""Finds the requests for approvals that concern one owner. That owner verifies them."""

from __future__ import annotations

from collections import Counter
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_core.changes.approvals import ApprovalRequest
from keyquorum_core.changes.owners import open_owners
from keyquorum_core.errors import KeyquorumError

_PER_ASKER: Final = 64
"""Only an asker's newest requests are read, so that one owner cannot hide those of others."""
_MAX_BYTES: Final = 24 << 20


def approval_requests(
    name: str, delegate: str, now: int, session: Session, *, known: dict[str, tuple[int, str]]
) -> dict[str, bytes]:
    """The requests from and to this owner that have not ended, by digest. The smallest, if not all fit one answer.

    A ``delegate`` of the owner gets only its own. The caller keeps ``known`` between calls. For the SHA-256 of each
    request from a custodian, it gets the end, and the names with spaces between them."""
    recent = select(ChangeRow.content_sha256, ChangeRow.owner, ChangeRow.size, ChangeRow.stored_at)
    recent = recent.filter_by(kind=ApprovalRequest.KIND)
    seen: Counter[str] = Counter()
    newest = []
    for sha256, owner, size, stored_at in session.execute(recent.order_by(ChangeRow.stored_at.desc())).all():
        if delegate and owner != name:
            continue
        seen[owner] += 1
        if seen[owner] <= _PER_ASKER:
            # A request from a custodian has no date. It comes last, because a liar can invent any number of askers.
            newest.append((not stored_at, size, sha256))
    found, room = dict[str, bytes](), _MAX_BYTES
    for from_custodian, size, sha256 in sorted(newest):
        if size > room:
            break
        # The caller asks the custodians about all requests in one question, which has a limit.
        if from_custodian and len(found) >= _PER_ASKER:
            break
        # A liar's requests to invented people would be parsed in every call.
        if sha256 in known:
            not_after, names = known[sha256]
            if now >= not_after or name not in names.split():
                continue
        row = session.get_one(ChangeRow, sha256)
        request = ApprovalRequest.of(row.content)
        if from_custodian:
            known[sha256] = request.not_after, " ".join((request.owner, *request.to))
        # A delegate that may only encrypt could read the manifests of its team, and of all who ask the team.
        if delegate and (request.owner, request.delegate) != (name, delegate):
            continue
        if now < request.not_after and name in (request.owner, *request.to):
            room -= size
            # One lying custodian could hide every request, by offering a copy of it with false signatures.
            if row.digest not in found or _is_signed(row.content):
                found[row.digest] = row.content
    return found


def _is_signed(content: bytes) -> bool:
    try:
        open_owners(content)
    except KeyquorumError:
        return False
    return True
