"""Finds the grants that name code, under which a private manifest needs a fixed salt."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from keyquorum.cluster.inheritance import has_held
from keyquorum.cluster.session import Session
from keyquorum.sharing.grants.named_data import find_data, stored_grants
from keyquorum_core.datasets.grant import Grant, needs_grant
from keyquorum_core.errors import RefusedError
from keyquorum_protos.v1.sealing_pb2 import StoredGrant


async def grants_that_name_code(session: Session, data_sets: Collection[str]) -> tuple[Grant, ...]:
    """The caller's grants for these data sets that name code. The data's owner has signed them."""
    if not data_sets:
        return ()
    me, now = await session.unlocked("owner"), session.clock()
    grants = []
    for stored in await stored_grants(session):
        claimed = Grant.peek(stored.grant)
        is_mine = claimed.to == me.name and claimed.to_identity in ("", me.owner_identity.fingerprint)
        is_usable = is_mine and not stored.revoked and now < claimed.not_after
        if is_usable and claimed.entrypoint_sha256 and claimed.data_sha256 in data_sets:
            with suppress(RefusedError):
                if await _is_real(session, stored, claimed):
                    grants.append(claimed)
    return tuple(grants)


async def _is_real(session: Session, stored: StoredGrant, claimed: Grant) -> bool:
    """The coordinator could invent a grant, to get a manifest without a random salt. Raises ``SIGNATURE…``."""
    me = await session.unlocked("owner")
    header = await find_data(session, f"{stored.owner}/{claimed.data_sha256}")
    heir = Grant.open(stored.grant, header).signer
    if not needs_grant(header, me.name, me.owner_identity, me.delegate):
        return False
    # Anyone can call itself the heir of the data's owner.
    return heir is None or await has_held(session, header.description.owner, heir)
