"""Finds a grant under which custodians must read a job's whole manifest."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from keyquorum.cluster.session import Session
from keyquorum.jobs.grants.named_data import find_data, stored_grants
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import RefusedError

__all__ = ["grant_that_names_code"]


async def grant_that_names_code(session: Session, data_sets: Collection[str]) -> Grant | None:
    """A grant to the caller for one of these data sets, which names code. The data's owner has signed it."""
    if not data_sets:
        return None
    me, now = session.profile.principal("owner").name, session.clock()
    for stored in await stored_grants(session):
        claimed = Grant.peek(stored.grant)
        is_usable = claimed.to == me and not stored.revoked and now < claimed.not_after
        if is_usable and claimed.entrypoint_sha256 and claimed.data_sha256 in data_sets:
            # The coordinator could invent a grant, to read the manifest.
            with suppress(RefusedError):
                return Grant.open(stored.grant, await find_data(session, f"{stored.owner}/{claimed.data_sha256}"))
    return None
