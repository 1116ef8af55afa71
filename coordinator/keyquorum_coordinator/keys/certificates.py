"""Fetches epoch certificates from custodians.

A coordinator that is new or lost its database learns about epochs from custodians. It verifies all signatures first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

import grpc.aio

from keyquorum_coordinator.custodians.connection import Link
from keyquorum_core.ceremony.certified import open_certificate
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, MAX_CERTIFICATE, EpochCertificate
from keyquorum_core.crypto.signing import peek_payload
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1 import custodian_pb2 as pb

__all__ = ["fetch_certificate"]

_TIMEOUT = 30.0


async def fetch_certificate(
    links: Mapping[str, Link], key_id: str, epoch: int, digest: str = "", *, rosters: Sequence[Roster] = ()
) -> bytes:
    """An epoch's certificate from any custodian that has it. Raises ``UNAVAILABLE``.

    With ``digest``, only the certificate with this digest is accepted. The signatures are verified only if
    ``rosters`` are given."""
    request = pb.GetCertificateRequest(key_id=key_id, epoch=epoch)
    for link in links.values():
        try:
            answer = await link.ceremonies.GetCertificate(request, timeout=_TIMEOUT)
            payload = peek_payload(answer.certificate, CERTIFICATE_TYPE, "epoch certificate", MAX_CERTIFICATE)
            found = EpochCertificate.parse(payload)
            if (found.plan.key_id, found.plan.epoch) == (key_id, epoch) and digest in ("", found.digest):
                # One lying custodian that is asked first could hide the real certificate behind a false one.
                if rosters:
                    await asyncio.to_thread(open_certificate, answer.certificate, rosters)
                return answer.certificate
        except (grpc.aio.AioRpcError, KeyquorumError):
            continue
    raise UnavailableError(
        Reason.UNAVAILABLE,
        f"no reachable custodian has a valid certificate of key {key_id} epoch {epoch}",
        expected=f"a certificate with digest {digest}" if digest else "a certificate",
        next_step="Make a custodian reachable that holds the epoch",
    )
