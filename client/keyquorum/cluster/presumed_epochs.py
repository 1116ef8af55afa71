"""Sends a key request under the likely epoch while the custodians confirm that epoch, which saves a round trip.

Invariant: the request's result and its error are used only after a quorum has confirmed the same certificate.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

from keyquorum.cluster import keys as keyring
from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.session import Session
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.rpc.unverified import to_verify
from keyquorum_runtime.waiting import meanwhile

type Request[T] = Callable[[KeyRecord], Coroutine[Any, Any, T]]


async def presuming[T](
    session: Session, presumed: KeyRecord | None, confirming: Awaitable[KeyRecord], request: Request[T]
) -> tuple[KeyRecord, T]:
    """Return the epoch that ``confirming`` gives, and the result of ``request`` for it."""
    # Approvers are not asked about a request under an unconfirmed epoch.
    if presumed is None or session.reason or not keyring.KeyStates(session.profile).may_be_presumed(presumed):
        confirmed = await confirming
    else:
        roster = session.profile.roster
        async with meanwhile(request(presumed)) as early:
            confirmed = await confirming
            await session.require_roster(confirmed.key_id)
            # The confirmation can bring a later roster. Stolen keys of this one may have answered the request, or the
            # request may have failed because its answer was already for the later one.
            if confirmed.certificate_sha256 == presumed.certificate_sha256 and session.profile.roster is roster:
                return confirmed, await early
    return confirmed, await request(confirmed)


async def under_epoch[T](session: Session, key_id: str, epoch: int, request: Request[T]) -> T:
    """Call ``request`` with the epoch that :meth:`Session.certified` returns. Raises the errors of both."""
    if (known := session.known_epoch(key_id, epoch)) is not None:
        return await request(known)
    file = session.profile.state_dir / "certificates" / hashlib.sha256(key_id.encode()).hexdigest()
    claimed = await _likely_epoch(session, file, key_id, epoch)
    confirming = session.certified(session.connection("owner"), key_id, epoch, claimed=claimed)
    confirmed, result = await presuming(session, claimed, confirming, request)
    if confirmed.certificate_sha256 != claimed.certificate_sha256:
        with suppress(OSError):
            await asyncio.to_thread(file.unlink)
    return result


async def _likely_epoch(session: Session, file: Path, key_id: str, epoch: int) -> KeyRecord:
    """The certificate that an earlier process has saved in ``file``, or else the coordinator's. Its signatures are
    verified, but no custodian has been asked about it."""
    profile = session.profile
    with suppress(KeyquorumError):
        saved = await asyncio.to_thread(read_bytes, file, "the certificate")
        claimed = keyring.record(pb.Key(key_id=key_id, epoch=epoch, certificate=saved), profile)
        if keyring.KeyStates(profile).may_be_presumed(claimed):
            return claimed
    fetched = await keyring.fetch_with_certificate(session.connection("owner"), profile, key_id, epoch)
    claimed, certificate = to_verify(fetched)
    await asyncio.to_thread(_save, file, certificate)
    return claimed


def _save(file: Path, certificate: bytes) -> None:
    with suppress(OSError, KeyquorumError):  # a read-only profile only costs a round trip
        file.parent.parent.mkdir(mode=0o700, exist_ok=True)
        file.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(file, certificate)
