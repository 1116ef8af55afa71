"""Signs a service's manifest, and encrypts its bundle under a key that only a quorum opens (docs/spec/service.md)."""

from __future__ import annotations

import secrets
from contextlib import closing
from dataclasses import replace

from keyquorum.arguments import wrong
from keyquorum.data.sealed.sealing import describe
from keyquorum.jobs.bundling import EncryptedFolder
from keyquorum.jobs.folder import JobFolder
from keyquorum.jobs.submit import CLOCK_SKEW, prepare
from keyquorum.progress import silent
from keyquorum_core.crypto.hpke import suite_of
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.datasets.header import make_header
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.manifest import MAX_LIFETIME, sign_manifest
from keyquorum_core.job.service import MAX_BUNDLE, MAX_SERVICE_LIFETIME
from keyquorum_core.release.key_request import peek_asked
from keyquorum_protos.wire.timestamps import utc

__all__ = ["pack_service"]


def pack_service(folder: JobFolder, to: SealingKey, owner: LoadedKeys, now: int, until: int) -> tuple[bytes, bytes]:
    """The manifest's envelope and the encrypted bundle. This blocks. Raises :class:`MalformedError`."""
    if not now < until <= now + MAX_SERVICE_LIFETIME - CLOCK_SKEW:
        raise wrong("until", "a time in the next 365 days", f"{utc(until)} UTC")
    if suite_of(to.publics[0]) != owner.recipient.suite:
        raise wrong("key", f"a key with the suite of your key file, {owner.recipient.suite}", to.key_id)
    settings, root, subjects = folder.settings, secrets.token_bytes(32), folder.subjects()
    about = describe(to, owner, "service", settings.classification, settings.export_control, settings.regions)
    header = make_header(replace(about, layout="job"), root, to, owner.identity)
    settings = replace(
        settings,
        options=replace(settings.options, sealed_key=header.encoded),
        resources=replace(settings.resources, wall_seconds=min(until - now, MAX_LIFETIME)),
    )
    job = prepare(owner, settings, subjects, key_id=to.key_id, epoch=to.epoch, now=now, not_before=None, not_after=None)
    envelope = sign_manifest(replace(job.manifest, not_after=until), owner.identity)
    binding = peek_asked(envelope).binding()
    key = binding.key_from(root).purpose_key("bundle")
    with closing(EncryptedFolder(folder, subjects, binding.job_id, key, silent)) as encrypted:
        if encrypted.size > MAX_BUNDLE:
            raise MalformedError(
                Reason.TOO_LARGE,
                "the service's files and secrets are too large",
                expected=f"at most {MAX_BUNDLE} bytes",
                actual=encrypted.size,
                next_step="Move large files out of the folder, seal and push them, and name them in `data`.",
            )
        encrypted.resume(0)
        bundle = b""
        while len(bundle) < encrypted.size:
            bundle += encrypted.piece(len(bundle))
    return envelope, bundle
