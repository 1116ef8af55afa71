"""Shows owners the private parts of their manifests.

A machine has a job's private part if it has submitted the job, or has opened its result. It keeps the part next to the
job's key, encrypted under the owner's identity. The coordinator has it only under the job's key, so it ends with the
job's epoch.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import json
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.progress import silent
from keyquorum.jobs.job import Job
from keyquorum.jobs.outcomes.verify import OpenedJob, VerifiedOutcome
from keyquorum.jobs.transfer import download
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.encoding.names import JOB_ID
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.artifact import binding
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.private import find_private, reveal
from keyquorum_runtime.disk.atomic import replace_file

_HEAD_BYTES: Final = 4 << 20  # the private part's name sorts before nearly all others
_HEAD_SECONDS: Final = 10.0
_LEFT_OUT: Final = ".left-out"


class PrivateParts:
    """They are only for display. So no method raises an error: a manifest without its part stays as it was signed."""

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "jobs"

    def keep(self, job: str, part: bytes, identity: Identity) -> None:
        """This blocks."""
        _write(self._path(job), part, job, identity)

    def keep_left_out(self, job: str, names: Sequence[str], identity: Identity) -> None:
        """Remember which files of the job's folder were not sent. This blocks."""
        _write(self._path(job, _LEFT_OUT), json.dumps(list(names)).encode(), job + _LEFT_OUT, identity)

    def left_out(self, job: str, identity: Identity) -> list[str]:
        """What :meth:`keep_left_out` got on this machine. This blocks."""
        with suppress(OSError, InvalidTag, ValueError):
            return list(json.loads(_read(self._path(job, _LEFT_OUT), job + _LEFT_OUT, identity)))
        return []

    def forget(self, job: str) -> None:
        if JOB_ID.fullmatch(job):
            for path in (self._path(job), self._path(job, _LEFT_OUT)):
                with suppress(OSError):
                    path.unlink()

    def shown(self, job: Job, identity: Identity) -> Job:
        """The job with its whole manifest. This blocks."""
        return replace(job, manifest=self._whole(job.id, job.signed, identity))

    async def of_result(
        self, connection: ClientConnection, outcome: VerifiedOutcome | OpenedJob, key: DerivedKey, identity: Identity
    ) -> Manifest:
        """The whole manifest. If this machine lacks the private part, it reads the beginning of the bundle."""
        job, manifest = outcome.binding.job_id, outcome.manifest
        if manifest.options.private:
            manifest = await asyncio.to_thread(self._whole, job, manifest, identity)
        if manifest.options.private:
            with suppress(KeyquorumError, TimeoutError):
                head = io.BytesIO(await _head_of_bundle(connection, outcome))
                part = await asyncio.to_thread(find_private, key.purpose_key("bundle"), head, binding(job, "bundle"))
                manifest = reveal(manifest, part)
                await asyncio.to_thread(self.keep, job, part, identity)
        return manifest

    def _whole(self, job: str, manifest: Manifest, identity: Identity) -> Manifest:
        if manifest.options.private:
            with suppress(OSError, InvalidTag, ValueError, KeyquorumError):
                return reveal(manifest, _read(self._path(job), job, identity))
        return manifest

    def _path(self, job: str, suffix: str = ".private") -> Path:
        return self._folder / f"{job}{suffix}"


def _write(path: Path, content: bytes, bound: str, identity: Identity) -> None:
    nonce = secrets.token_bytes(12)
    with suppress(OSError, KeyquorumError):
        sealed = _cipher(identity, nonce).encrypt(nonce, content, bound.encode())
        replace_file(path, nonce + sealed, mode=0o600, durable=False)


def _read(path: Path, bound: str, identity: Identity) -> bytes:
    data = path.read_bytes()
    nonce, sealed = data[:12], data[12:]
    return _cipher(identity, nonce).decrypt(nonce, sealed, bound.encode())


def _cipher(identity: Identity, nonce: bytes) -> AESGCM:
    return AESGCM(identity.resume_key(hashlib.sha512(b"keyquorum/v1/private-part" + nonce).digest()))


class _Enough(Exception):  # noqa: N818 - not an error
    pass


async def _head_of_bundle(connection: ClientConnection, outcome: VerifiedOutcome | OpenedJob) -> bytes:
    head, opening = bytearray(), outcome.opening

    async def take(data: bytes) -> None:
        head.extend(data)
        if len(head) >= _HEAD_BYTES:
            raise _Enough

    digest = bytes.fromhex(opening.bundle_sha256)
    with suppress(_Enough):
        async with asyncio.timeout(_HEAD_SECONDS):
            await download(connection, opening.job_id, "bundle", take, opening.bundle_size, digest, silent)
    return bytes(head)
