"""The private part of a manifest: what only the owner and the worker read (docs/spec/manifest.md).

It is a file of the bundle, and one subject of the signed manifest. Its salt keeps that subject's digest from confirming
a guess. :func:`reveal` is the inverse of :func:`conceal`.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Final

from keyquorum_core.encoding.record_fields import JsonRecord, named, records, sequence, table, text, when_read
from keyquorum_core.encoding.streams import ByteSource
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.artifact import DecryptingReader
from keyquorum_core.job.attachments import MAX_SOFTWARE, PRIVATE, SECRETS, SOFTWARE
from keyquorum_core.job.bundle import BundleLimits, read_bundle
from keyquorum_core.job.manifest import (
    MAX_ARGUMENTS,
    MAX_SUBJECTS,
    PRIVATE_ENTRYPOINT,
    PUBLIC_VARIABLES,
    Manifest,
    Subject,
)
from keyquorum_core.job.options import JobOptions

MAX_PRIVATE: Final = 768 << 10
GRANT_SALT: Final = "0" * 64
"""The salt of a private manifest under a grant that names code. The data's owner must get the same private part.

A random one would hide nothing more, because the grant's code digest confirms the same guesses."""
_TEXT: Final = text(r"[^\x00]{0,4096}")  # the revealed manifest has the exact rules
_LIMITS: Final = BundleLimits(max_files=MAX_SUBJECTS + 2, max_file_bytes=MAX_SOFTWARE, max_total_bytes=MAX_SOFTWARE)


@dataclass(frozen=True, slots=True, repr=False)
class _PrivatePart(JsonRecord):
    NAME: ClassVar[str] = "private part of the manifest"
    MAX_BYTES: ClassVar[int] = MAX_PRIVATE

    salt: Annotated[str, text("[0-9a-f]{64}")]
    subjects: Annotated[tuple[Subject, ...], named("subject", when_read(records(Subject, MAX_SUBJECTS)))]
    entrypoint: Annotated[tuple[str, ...], sequence(_TEXT, MAX_ARGUMENTS, 1)]
    env: Annotated[Mapping[str, str], table(_TEXT, _TEXT, 64)] = field(hash=False)
    secrets: Annotated[tuple[str, ...], sequence(_TEXT, 64)]
    executables: Annotated[str, _TEXT]


def conceal(manifest: Manifest, salt: str = "", *, show_software: bool = False) -> tuple[Manifest, bytes]:
    """The manifest to sign, and its private part, which is SECRET. Raises :class:`MalformedError` (``TOO_LARGE``).

    Agents of release 0.5 need ``show_software``, or they take the packages of an earlier version for this one's."""
    prepared = {entry.subject for entry in manifest.provenance}
    if show_software:
        prepared |= _software(manifest.subjects, manifest.options)
    subjects, options, part = split_private(manifest.entrypoint, manifest.subjects, manifest.options, salt, prepared)
    return replace(manifest, subjects=subjects, entrypoint=PRIVATE_ENTRYPOINT, options=options), part


def split_private(
    entrypoint: tuple[str, ...], subjects: Iterable[Subject], options: JobOptions, salt: str, prepared: AbstractSet[str]
) -> tuple[tuple[Subject, ...], JobOptions, bytes]:
    """The subjects and the options that stay public, and the private part. ``prepared`` names prepared files."""
    service = options.service
    subjects = sorted(subjects)
    public = prepared | _read_by_others(subjects, options, salt)
    part = _PrivatePart(
        salt=salt or secrets.token_hex(32),
        subjects=tuple(each for each in subjects if each.name not in public),
        entrypoint=entrypoint,
        env={name: value for name, value in options.env.items() if name not in PUBLIC_VARIABLES},
        secrets=options.secrets if service is None else service.secrets,
        executables=options.executables,
    ).payload()
    if len(part) > MAX_PRIVATE:
        raise MalformedError(
            Reason.TOO_LARGE,
            "the manifest is too large",
            expected=f"at most {MAX_PRIVATE} bytes",
            actual=len(part),
            next_step="Pack small files into one archive file in the bundle.",
        )
    shown = [each for each in subjects if each.name in public]
    shown.append(Subject(PRIVATE, hashlib.sha256(part).hexdigest()))
    service = service and replace(service, secrets=())
    env = {name: value for name, value in options.env.items() if name in PUBLIC_VARIABLES}
    return tuple(shown), replace(options, private=True, env=env, secrets=(), executables="", service=service), part


def _read_by_others(subjects: Iterable[Subject], options: JobOptions, salt: str) -> set[str]:
    """The scheduler reads whether there are secrets. Under a grant, custodians compare the wheels with their pins."""
    names = {SECRETS} if options.secrets else set()
    return names | _software(subjects, options) if salt == GRANT_SALT or options.pins else names


def _software(subjects: Iterable[Subject], options: JobOptions) -> set[str]:
    has_software = options.packages or options.image
    return {subject.name for subject in subjects if has_software and subject.name.startswith(SOFTWARE)}


def reveal(manifest: Manifest, data: bytes) -> Manifest:
    """The whole manifest. Its payload is not the signed one, so it gives no job id.

    Raises :class:`RefusedError` (``DIGEST``) unless ``data`` is the signed part and fits the option ``files``, and
    :class:`MalformedError` for what no public manifest could have either."""
    signed = Subject(PRIVATE, hashlib.sha256(data).hexdigest())
    if not manifest.options.private or signed not in manifest.subjects:
        raise RefusedError(Reason.DIGEST, "the private part is not the one that the manifest names")
    part = _PrivatePart.parse(data)
    env = {**part.env, **manifest.options.env}
    options = replace(manifest.options, private=False, files=(), env=env, executables=part.executables)
    if options.service is None:
        options = replace(options, secrets=part.secrets)
    else:
        options = replace(options, service=replace(options.service, secrets=part.secrets))
    subjects = (*part.subjects, *(each for each in manifest.subjects if each != signed))
    if manifest.options.files and set(manifest.options.files) != {each.name for each in subjects}:
        raise RefusedError(Reason.DIGEST, "the job has other files than its manifest has shown to the policy")
    return replace(manifest, subjects=subjects, entrypoint=part.entrypoint, options=options)


def find_private(key: bytes, ciphertext: ByteSource, bound: bytes) -> bytes:
    """Decrypts a bundle as far as its private part, and returns that. Raises ``ARTIFACT`` and ``BUNDLE``."""
    with DecryptingReader(key, ciphertext, bound) as reader:
        for file in read_bundle(reader, _LIMITS):
            if file.name == PRIVATE and file.size <= MAX_PRIVATE:
                return file.reader.readall()
    raise RefusedError(Reason.BUNDLE, "the bundle lacks the private part of its manifest")
