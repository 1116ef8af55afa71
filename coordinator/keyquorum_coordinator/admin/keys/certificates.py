"""Fetches epoch certificates from custodians.

A coordinator that is new or lost its database learns about epochs from custodians. It verifies all signatures first.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

import grpc.aio

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_core.ceremony.certified import open_certificate, peek_certificate
from keyquorum_core.ceremony.make import MAX_CERTIFICATE, EpochCertificate
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1 import custodian_pb2 as pb

_TIMEOUT = 30.0


async def fetch_certificate(
    links: Mapping[str, CustodianLink],
    rosters: Sequence[Roster],
    key_id: str,
    epoch: int,
    digest: str = "",
    *,
    confirm: Callable[[EpochCertificate], Awaitable[None]] | None = None,
) -> bytes:
    """An epoch's certificate from any custodian that has it, verified under one of ``rosters``. Raises ``UNAVAILABLE``.

    With ``digest``, only the certificate with this digest is accepted. If its roster is lost, it cannot be verified
    here. The result is then the envelope that most custodians send.

    If ``confirm`` raises an error for a verified certificate, the next answer is tried."""
    request = pb.GetCertificateRequest(key_id=key_id, epoch=epoch)
    unverified: Counter[bytes] = Counter()

    async def ask(link: CustodianLink) -> bytes:
        with suppress(grpc.aio.AioRpcError, KeyquorumError):
            return (await link.ceremonies.GetCertificate(request, timeout=_TIMEOUT)).certificate
        return b""

    calls = [asyncio.create_task(ask(link)) for link in links.values()]  # a slow liar must not delay each epoch
    try:
        for call in asyncio.as_completed(calls):
            with suppress(KeyquorumError):
                envelope = await asyncio.to_thread(compact, await call, MAX_CERTIFICATE)
                found = await asyncio.to_thread(peek_certificate, envelope)
                if (found.plan.key_id, found.plan.epoch) != (key_id, epoch) or digest not in ("", found.digest):
                    continue
                if digest and all(each.digest != found.plan.roster_digest for each in rosters):
                    unverified[envelope] += 1
                    continue
                # A lying custodian that answers first could send the right payload with false signatures.
                await asyncio.to_thread(open_certificate, envelope, rosters)
                if confirm is not None:
                    await confirm(found)
                return envelope
    finally:
        for task in calls:
            task.cancel()
    if unverified:
        return unverified.most_common(1)[0][0]
    raise UnavailableError(
        Reason.UNAVAILABLE,
        f"no reachable custodian has a valid certificate of key {key_id} epoch {epoch}",
        expected=f"a certificate with digest {digest}" if digest else "a certificate",
        next_step="Make a custodian reachable that holds the epoch",
    )
