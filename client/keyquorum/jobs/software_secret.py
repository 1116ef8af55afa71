"""Gets the secret from which the keys of an owner's software follow (docs/spec/software.md).

All machines and members of an owner get the same secret, also after a rotation: the coordinator stores it, wrapped
under a key from the custodians. The secret decrypts nothing by itself. With another one, the software is only uploaded
again, so a refusal here does not stop a job.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
from contextlib import suppress
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum.cluster.session import Session
from keyquorum.data import key_requests
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum_core.datasets.software import WRAPPED_SECRET_BYTES
from keyquorum_core.encoding.transcript import H, transcript, u64be
from keyquorum_core.errors import KeyquorumError, RefusedError, StateError
from keyquorum_core.job.data_file import PURPOSE
from keyquorum_core.job.shared_fields import SOFTWARE_SECRET
from keyquorum_protos.v1 import software_pb2 as pb
from keyquorum_protos.v1.software_pb2_grpc import SoftwareStub
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.rpc.unverified import ignored, to_verify

_LOG = logging.getLogger("keyquorum")
_FOLDER: Final = "software"


async def software_secret(session: Session, key_id: str, epoch: int, settings: JobSettings) -> bytes:
    """The SECRET for jobs under this key. A machine asks the custodians once in each epoch."""
    owner = await session.unlocked("owner")
    state = hashlib.sha512(transcript("keyquorum/v1/software-secret", owner.name.encode(), key_id.encode())).digest()
    own_key = await asyncio.to_thread(owner.identity.resume_key, state)
    path = session.profile.state_dir / _FOLDER / H("keyquorum/v1/software-note", own_key).hex()[:32]
    noted = b""
    with suppress(OSError):
        noted = await asyncio.to_thread(path.read_bytes)
    secret = _unwrap(own_key, noted)
    if secret is not None and _epoch_of(noted) >= epoch:
        return secret
    own_secret = secret or H("keyquorum/v1/software-own", own_key)
    if session.reason:  # approvers would be asked about this request too
        return own_secret
    try:
        secret = await _shared_secret(session, key_id, epoch, settings, secret)
    except (RefusedError, StateError) as error:
        _LOG.warning("warning: software that you upload is not shared with your team's other members: %s", error)
        secret = own_secret
    with suppress(OSError, KeyquorumError):  # the next job asks again
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        await asyncio.to_thread(replace_file, path, _wrap(own_key, epoch, secret), mode=0o600, durable=False)
    return secret


async def _shared_secret(
    session: Session, key_id: str, epoch: int, settings: JobSettings, known: bytes | None
) -> bytes:
    """The stored secret, which is then wrapped under ``epoch``. If there is none, ``known`` or a new one is stored."""

    async def wrapping_key(number: int) -> bytes:
        released = await key_requests.derive(
            session,
            PURPOSE,
            SOFTWARE_SECRET,
            key=key_id,
            classification=settings.classification,
            export_control=settings.export_control,
            epoch=number,
        )
        return H("keyquorum/v1/software-wrap", released.key.purpose_key(PURPOSE))

    connection = session.connection("owner")
    stub = SoftwareStub(connection.channel)
    newest = await wrapping_key(epoch)
    wrapped = to_verify(await connection.unary(stub.GetSecret, pb.SoftwareSecret(key_id=key_id))).wrapped
    if secret := _unwrap(newest, wrapped):
        return secret
    if 0 < _epoch_of(wrapped) < epoch:
        with suppress(KeyquorumError):  # that epoch may be erased
            secret = _unwrap(await wrapping_key(_epoch_of(wrapped)), wrapped)
    # Two machines that begin at the same time get the same new secret.
    secret = secret or known or H("keyquorum/v1/software-first", newest)
    request = pb.SoftwareSecret(key_id=key_id, wrapped=_wrap(newest, epoch, secret))
    ignored(await connection.unary(stub.PutSecret, request))
    return secret


def _epoch_of(wrapped: bytes) -> int:
    return int.from_bytes(wrapped[:8])


def _wrap(key: bytes, epoch: int, secret: bytes) -> bytes:
    nonce = secrets.token_bytes(12)
    return u64be(epoch) + nonce + AESGCM(key).encrypt(nonce, secret, u64be(epoch))


def _unwrap(key: bytes, wrapped: bytes) -> bytes | None:
    """The coordinator could offer a secret that it knows. It cannot wrap one."""
    if len(wrapped) == WRAPPED_SECRET_BYTES:
        with suppress(InvalidTag):
            return AESGCM(key).decrypt(wrapped[8:20], wrapped[20:], wrapped[:8])
    return None
