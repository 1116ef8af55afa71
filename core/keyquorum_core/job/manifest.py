"""The job manifest: the owner's signed description of a job. Exact bytes: docs/spec/manifest.md.

A manifest is an in-toto Statement v1 in a DSSE envelope. Its subjects are the bundle's files. Its predicate says with
which key, where, on what evidence and when the job may run. The job's id and its derivation subject are derived from
the SHA-256 of the signed payload. The constructor of :class:`Manifest` checks all values and raises
:class:`MalformedError`. :func:`parse` is the strict inverse of :func:`payload`. Later statements about a job are in
:mod:`keyquorum_core.job.statements`, and can also be imported from here.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Annotated, Final, Protocol

from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.hpke import check_public, suite_of
from keyquorum_core.crypto.signing import (
    IDENTITY_MEMBER,
    Identity,
    PublicIdentity,
    open_envelope,
    peek_payload,
    sign,
)
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import PRINCIPAL, SHA256_HEX, is_printable
from keyquorum_core.encoding.record_fields import (
    Count,
    FieldKind,
    KeyId,
    Time,
    binary,
    check_members,
    integer,
    named,
    nested,
    one_of,
    optional,
    read_given,
    read_members,
    records,
    sequence,
    text,
    when_read,
    write_given,
    write_members,
)
from keyquorum_core.encoding.setting_fields import TEXT
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.evidence_types import EVIDENCE_TYPES
from keyquorum_core.job.attachments import PRIVATE, SECRETS, SOFTWARE, ZSTD_SUFFIX
from keyquorum_core.job.file_hash import BLAKE3
from keyquorum_core.job.gpu_choice import GpuSpec
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.provenance import MAX_PROVENANCE, Provenance
from keyquorum_core.job.service import MAX_SERVICE_LIFETIME, Service
from keyquorum_core.job.setting_kinds import (
    WHOLE_NUMBER,
)
from keyquorum_core.job.shared_fields import DATA_PURPOSE, KEY_PURPOSES, job_id, subject
from keyquorum_core.job.statements import (
    OPENING_TYPE,
    OUTCOMES,
    RESULT_TYPE,
    ArtifactDigest,
    KeyCommitment,
    ResultStatement,
    open_opening,
    open_result,
    sign_result,
)
from keyquorum_core.times import between, duration, moment

__all__ = [
    "CACHED",
    "DATA_PURPOSE",
    "KEY_PURPOSES",
    "MANIFEST_TYPE",
    "MAX_LIFETIME",
    "OPENING_TYPE",
    "OUTCOMES",
    "PREDICATE_TYPE",
    "PRIVATE_ENTRYPOINT",
    "PUBLIC_VARIABLES",
    "RESULT_TYPE",
    "SMALL_BYTES",
    "ArtifactDigest",
    "KeyCommitment",
    "Manifest",
    "Provenance",
    "Resources",
    "ResultStatement",
    "Subject",
    "check_window",
    "job_id",
    "lifetime",
    "open_manifest",
    "open_opening",
    "open_result",
    "parse",
    "payload",
    "peek_manifest",
    "sealed_for",
    "sign_manifest",
    "sign_result",
    "subject",
]

MANIFEST_TYPE: Final = "application/vnd.in-toto+json"
STATEMENT_TYPE: Final = "https://in-toto.io/Statement/v1"
PREDICATE_TYPE: Final = "urn:keyquorum:job-manifest:v1"
PRIVATE_ENTRYPOINT: Final = ("(private)",)
"""Stands in a private manifest for the real one."""
PUBLIC_VARIABLES: Final = frozenset({"KEYQUORUM_ARRAY_INDEX", "KEYQUORUM_ARRAY_SIZE"})
"""They stay in a private manifest, so that every machine of the owner finds an array's jobs."""

MAX_LIFETIME: Final = 30 * 24 * 3600
"""The longest time from ``not_before`` to ``not_after``, in seconds, so that a forgotten manifest expires."""
_OWNERS_SKEW: Final = 120
"""The seconds by which an owner's clock may be ahead."""
MAX_SUBJECTS: Final = 4096
MAX_ARGUMENTS: Final = 64
_MAX_ARGUMENT: Final = 4096
_MAX_HPKE: Final = 320 << 10
CACHED: Final = 32 << 10
"""A manifest of up to so many bytes is not parsed again if it was one of the last."""
SMALL_BYTES: Final = 64 << 10
"""An artifact of up to so many bytes can travel inside the call that hands its job on."""
_MAX_PAYLOAD: Final = 768 << 10  # in base64 this is 1 MiB, the largest envelope

_PATH: Final = FieldKind("a path", lambda value: isinstance(value, str))  # _check_path explains its rules in its error
_REGION: Final = text("[A-Z]{2}|[a-z0-9-]{2,32}")
_WORD: Final = text("[a-z0-9-]{1,32}")
_TEXT: Final = text(rf"[^\x00-\x09\x0b-\x1f\ud800-\udfff]{{1,{_MAX_ARGUMENT}}}")
_ARGUMENT: Final = FieldKind(
    f"1…{_MAX_ARGUMENT} bytes of UTF-8 without control characters",
    lambda value: _TEXT.fits(value) and len(value.encode()) <= _MAX_ARGUMENT,
)
_GPU_MODEL: Final = replace(
    text("[A-Za-z0-9][A-Za-z0-9 -]{0,63}"), words="up to 64 letters, digits, spaces and hyphens, such as H100"
)
_EVIDENCE_TYPES: Final = sequence(one_of(frozenset(EVIDENCE_TYPES)), len(EVIDENCE_TYPES), 1, unique=True)
_SORTED: Final = ("subjects", "regions", "evidence_types", "purposes", "provenance")
_OPTIONS: Final = replace(
    nested(JobOptions), read=lambda members, _: read_given(JobOptions, members), write=write_given, is_inline=True
)


def _bad(what: str, expected: str, actual: object = None) -> MalformedError:
    return MalformedError(Reason.MALFORMED, what, expected=expected, actual=actual)


@dataclass(frozen=True, slots=True, order=True)
class Subject:
    """A file of the bundle: a relative POSIX path and one digest of its plaintext, in lower-case hex.

    Large files that are stored apart have ``blake3``, and their ``sha256`` is empty."""

    name: Annotated[str, _PATH]
    sha256: Annotated[str, named("digest.sha256", optional(text(SHA256_HEX), ""))]
    blake3: Annotated[str, named("digest.blake3", optional(text(SHA256_HEX), ""))] = ""

    def __post_init__(self) -> None:
        check_members(self, "subject")
        _check_path(self.name)
        # With two digests, a grant could cover one file while the worker checks another.
        if bool(self.sha256) == bool(self.blake3):
            raise _bad("a subject must have exactly one digest", "sha256 or blake3", ascii(self.name[:80]))

    @staticmethod
    def of(name: str, digest: str) -> Subject:
        """The inverse of :attr:`digest`."""
        return Subject(name, "", digest.removeprefix(BLAKE3)) if digest.startswith(BLAKE3) else Subject(name, digest)

    @property
    def digest(self) -> str:
        """The SHA-256, or ``blake3:`` and the BLAKE3."""
        return self.sha256 or BLAKE3 + self.blake3


def _check_path(name: str) -> None:
    """Refuses names that could leave the target folder, or could be hidden in it."""
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        size = 0
    parts = name.split("/")
    if (
        not 0 < size <= 1024
        or not {"", ".", ".."}.isdisjoint(parts)
        or (size > 255 and any(len(part.encode()) > 255 for part in parts))
        or "\\" in name
        or not is_printable(name)
    ):
        raise _bad(
            "unsafe subject name",
            "a relative POSIX path of at most 1024 bytes, printable, without empty, '.' or '..' parts",
            ascii(name[:80]),
        )


class _Unset(int):
    """A limit that the owner has not chosen. It follows ``gpus``, also through ``dataclasses.replace``."""

    __slots__ = ()


_WITHOUT_GPUS: Final = {"cpus": 1, "memory_mib": 1024, "output_mib": 256}
_SHARE: Final = {"cpus": 1024, "memory_mib": 1 << 24, "output_mib": 1 << 20}
"""In a job with GPUs, the largest value of a limit stands for the GPUs' share of the machine. The manifest is signed
before the machine is known, so policies and all other readers see an upper bound."""


@dataclass(frozen=True, slots=True)
class Resources:
    """The maximum resources that the job may use.

    With ``gpus``, the default of ``cpus``, ``memory_mib`` and ``output_mib`` is the GPUs' share of the worker's
    machine. Such a field has its largest value, and :attr:`shared` names it."""

    cpus: Annotated[int, integer(1, 1024), WHOLE_NUMBER] = _Unset(1)
    """Processors. Default: 1, or with ``gpus``, their share of the machine."""
    memory_mib: Annotated[int, integer(16, 1 << 24), WHOLE_NUMBER] = _Unset(1024)
    """Memory in MiB, with ``/tmp``, ``/dev/shm`` and pinned memory. Default: 1024, or with ``gpus``, their share."""
    gpus: Annotated[int, integer(0, 64), WHOLE_NUMBER] = 0
    """GPUs."""
    wall_seconds: Annotated[int, integer(1, MAX_LIFETIME), WHOLE_NUMBER] = 3600
    """The time that one attempt may run."""
    output_mib: Annotated[int, integer(1, 1 << 20), WHOLE_NUMBER] = _Unset(256)
    """All files that the job writes outside ``/tmp`` and ``/dev/shm``, in MiB. Default: 256, or with ``gpus``, their
    share."""
    gpu_model: Annotated[str, optional(_GPU_MODEL, ""), TEXT] = ""
    """Words that the name of each GPU must have, such as ``H100`` or ``H100 NVL``. Default: any model."""
    gpu_memory_gb: Annotated[int, optional(integer(0, 1 << 16), 0), WHOLE_NUMBER] = 0
    """The least memory of each GPU, in GB (10⁹ bytes), such as ``80``. Default: any."""

    def __post_init__(self) -> None:
        for name, value in (_SHARE if self.gpus else _WITHOUT_GPUS).items():
            if isinstance(getattr(self, name), _Unset):
                object.__setattr__(self, name, _Unset(value))
        check_members(self, "resources")

    @property
    def gpu(self) -> GpuSpec:
        """What each GPU must be."""
        return GpuSpec(self.gpu_model, self.gpu_memory_gb)

    @property
    def shared(self) -> frozenset[str]:
        """The names of the limits that are the GPUs' share of the machine."""
        return frozenset(name for name, most in _SHARE.items() if self.gpus and getattr(self, name) == most)

    @property
    def least(self) -> Resources:
        """What a machine must have for the job. A share is never smaller than the default without GPUs."""
        return self.with_share(_WITHOUT_GPUS)

    def with_share(self, share: Mapping[str, int]) -> Resources:
        """The limits on a machine of which the job's GPUs have this share, by the name of each limit."""
        limits = {name: min(max(share[name], _WITHOUT_GPUS[name]), _SHARE[name]) for name in self.shared}
        return replace(self, **limits)  # type: ignore[arg-type]

    def __str__(self) -> str:
        values = write_members(self) | dict.fromkeys(self.shared, "by the GPUs' share")
        return ", ".join(f"{name} {value}" for name, value in values.items())


@dataclass(frozen=True, slots=True)
class Manifest:
    """A job as its owner describes it. Times are unix seconds.

    ``regions`` are cloud regions or places (2–32 of a–z, 0–9, ``-``) or country codes (two capitals).
    ``export_control`` is a class such as ``5A002``, or empty for none. ``owner_hpke`` is an encoded public key.
    Subjects, regions and evidence types must be unique, and the constructor sorts them.
    """

    subjects: Annotated[tuple[Subject, ...], named("subject", when_read(records(Subject, MAX_SUBJECTS, 1)))]
    key_id: KeyId
    epoch: Count
    classification: Annotated[str, _WORD]
    export_control: Annotated[str, text("[A-Za-z0-9. -]{0,64}")]
    regions: Annotated[tuple[str, ...], sequence(_REGION, 64, 1, unique=True)]
    evidence_types: Annotated[tuple[str, ...], _EVIDENCE_TYPES]
    resources: Annotated[Resources, nested(Resources)]
    owner: Annotated[str, text(PRINCIPAL)]
    owner_identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    owner_hpke: Annotated[bytes, binary(_MAX_HPKE)]
    entrypoint: Annotated[tuple[str, ...], sequence(_ARGUMENT, MAX_ARGUMENTS, 1)]
    not_before: Time
    not_after: Time
    issued_at: Time
    nonce: Annotated[str, text("[0-9a-f]{32}")]
    """16 random bytes in hex, which give a job a new id if it is submitted again."""
    purposes: Annotated[tuple[str, ...], sequence(_WORD, 16, unique=True)] = ()
    """The purposes of the job, as labels that policies use (1–32 of a–z, 0–9, ``-``). The list may be empty."""
    provenance: Annotated[tuple[Provenance, ...], records(Provenance, MAX_PROVENANCE)] = ()
    """The files that were prepared, and how. A prepared data set is named by its path."""
    options: Annotated[JobOptions, _OPTIONS] = field(default_factory=JobOptions)

    def __post_init__(self) -> None:
        for name in (*_SORTED, "entrypoint"):
            object.__setattr__(self, name, tuple(getattr(self, name)))
        check_members(self, "manifest")
        for name in _SORTED:  # after the check, because values of mixed types cannot be sorted
            object.__setattr__(self, name, tuple(sorted(getattr(self, name))))
        _check_subjects(self.subjects)
        if self.resources.gpu != GpuSpec() and not self.resources.gpus:
            raise _bad("the job has `gpu_model` or `gpu_memory_gb`, but no GPUs", "gpus = 1 or more", "gpus = 0")
        # The option keeps the job from workers of earlier releases, which know only SHA-256.
        if not self.options.apart and any(each.blake3 for each in self.subjects):
            raise _bad("a subject has a BLAKE3 digest, but no files are stored apart", "the option apart")
        for purpose in self.purposes:
            if purpose in KEY_PURPOSES:
                raise _bad("this purpose is only for key requests", "another word", purpose)
        _check_provenance(self.provenance, {*(subject.name for subject in self.subjects), *self.options.data})
        if self.options.private:
            _check_private(self)
        if "+" not in suite_of(self.owner_hpke):  # a nested key is checked when it is used: a reader may lack liboqs
            check_public(self.owner_hpke)
        if self.options.service and not self.options.sealed_key:
            raise _bad("the service has no key", "the option sealed_key")
        longest = MAX_SERVICE_LIFETIME if self.options.service else MAX_LIFETIME
        _check_times(self.not_before, self.not_after, self.issued_at, longest)

    @property
    def delegate(self) -> Delegate | None:
        """The delegate that signed on the owner's behalf, or None if the owner signed."""
        return self.options.delegate

    @property
    def signer(self) -> PublicIdentity:
        """The identity that signed: the owner or its delegate."""
        return self.owner_identity if self.delegate is None else self.delegate.identity

    @property
    def service(self) -> Service:
        """The service's settings. Raises :class:`RefusedError` (``WRONG_JOB``) if this is the manifest of a job."""
        if self.options.service is None:
            raise RefusedError(Reason.WRONG_JOB, "the manifest describes a job, not a service")
        return self.options.service

    @property
    def needs(self) -> frozenset[str]:
        """The features that a worker must have. An image with GPUs needs the Container Device Interface."""
        needs = set(self.options.needs)
        if self.options.image and self.resources.gpus:
            needs.add("cdi")
        if self.resources.shared:
            needs.add("gpu-share")
        if self.resources.gpu != GpuSpec():
            needs.add("gpu-choice")
        if self.options.private and any(each.name == SECRETS for each in self.subjects):
            needs.add("secrets")
        software = [each.name for each in self.subjects if each.name.startswith(SOFTWARE)]
        if self.options.image and any(name.endswith(ZSTD_SUFFIX) for name in software):
            needs.add("zstd")
        return frozenset(needs)

    @property
    def software_id(self) -> str:
        """By this name, the coordinator finds a worker that has probably installed the job's packages or image. It is
        empty without those, and shows nothing that a private manifest hides."""
        return self._name_software(self.options.blocks)

    @property
    def software_digest(self) -> str:
        """The name of an installation of the job's packages or image, or empty. It is unique to this owner and epoch,
        and needs the whole manifest."""
        return self._name_software(
            [[file.name, file.digest] for file in self.subjects if file.name.startswith(SOFTWARE)]
        )

    def _name_software(self, content: str | list[list[str]]) -> str:
        name = self.options.image or self.options.packages
        if not name:
            return ""
        user = self.owner_identity.fingerprint
        # By naming its digests, a delegate could get a colleague's software, or that of an heir's other team.
        if self.delegate is not None:
            user = f"{self.owner}/{self.delegate.digest(self.owner_identity)}"
        return subject(jcs.dumps([user, self.key_id, self.epoch, name, content])).hex()


def _check_subjects(subjects: tuple[Subject, ...]) -> None:
    names = {subject.name for subject in subjects}
    if not 1 <= len(subjects) <= MAX_SUBJECTS or len(names) != len(subjects):
        raise _bad(
            "bad subjects", f"1…{MAX_SUBJECTS} files, each named once", f"{len(subjects)} with {len(names)} names"
        )
    for name in names:
        while "/" in name:
            name = name.rpartition("/")[0]
            if name in names:
                raise _bad("a subject is both a file and a folder", "a file or a folder", ascii(name[:80]))


def _check_private(manifest: Manifest) -> None:
    """No value has two places. A reader of the public one would judge another job than the worker runs."""
    options = manifest.options
    variables = options.env.keys() - PUBLIC_VARIABLES
    given = variables, options.secrets, options.executables, options.service and options.service.secrets
    if any(given) or manifest.entrypoint != PRIVATE_ENTRYPOINT:
        raise _bad("a private manifest shows a private field", "no entrypoint, env, secrets or executables")
    if not any(each.name == PRIVATE and each.sha256 for each in manifest.subjects):
        raise _bad("a private manifest names no private part", f"the subject {PRIVATE}")


def _check_provenance(entries: tuple[Provenance, ...], names: set[str]) -> None:
    if len({entry.subject for entry in entries}) != len(entries):
        raise _bad("bad provenance", "at most one entry for each file")
    for entry in entries:
        if entry.subject not in names:
            raise _bad(
                "provenance of an unknown file", "a subject, or the path of a data set", ascii(entry.subject[:80])
            )


def _check_times(not_before: int, not_after: int, issued_at: int, longest: int) -> None:
    if not not_before < not_after <= not_before + longest or issued_at >= not_after:
        raise _bad(
            "bad time window",
            f"a period of at most {duration(longest)} that expires after it was issued",
            f"{between(not_before, not_after)}, issued at {moment(issued_at)}",
        )


def payload(manifest: Manifest) -> bytes:
    """The in-toto statement as RFC 8785 JSON. These bytes are signed, and the job id is derived from them."""
    predicate = write_members(manifest)
    subjects = predicate.pop("subject")
    out = jcs.dumps(
        {"_type": STATEMENT_TYPE, "predicateType": PREDICATE_TYPE, "subject": subjects, "predicate": predicate}
    )
    if len(out) > _MAX_PAYLOAD:
        raise MalformedError(
            Reason.TOO_LARGE,
            "the manifest is too large",
            expected=f"at most {_MAX_PAYLOAD} bytes",
            actual=len(out),
            next_step="Pack small files into one archive file in the bundle.",
        )
    return out


def sealed_for(manifest: Manifest) -> str:
    """The ``body_sha256`` in the header of this job's sealed key. It covers all of the manifest but that header."""
    rest = replace(manifest, options=replace(manifest.options, sealed_key=b"-"))
    return H("keyquorum/v1/sealed-for", payload(rest)).hex()


def parse(data: bytes) -> Manifest:
    """Strict inverse of :func:`payload`. Accepts only canonical bytes. Raises :class:`MalformedError`."""
    return (_parse_cached if len(data) <= CACHED else _parse)(bytes(data))


def _parse(data: bytes) -> Manifest:
    statement = Fields(loads(data, "manifest", max_bytes=_MAX_PAYLOAD), "manifest")
    statement.literal("_type", STATEMENT_TYPE)
    statement.literal("predicateType", PREDICATE_TYPE)
    # in-toto has the subjects next to the predicate. A predicate that has them too is not canonical.
    members = statement.object("predicate").rest() | {"subject": statement.raw("subject")}
    statement.done()
    manifest = read_members(Manifest, Fields(members, "manifest"))
    if payload(manifest) != data:
        raise _bad("the manifest is not canonical", "RFC 8785 JSON, sorted sets", "the same values in another form")
    return manifest


# Each role reads a job's manifest at several steps.
_parse_cached = lru_cache(maxsize=32)(_parse)


def peek_manifest(envelope: bytes) -> Manifest:
    """The manifest in an envelope, NOT VERIFIED. Raises :class:`MalformedError`."""
    return parse(peek_payload(envelope, MANIFEST_TYPE, "manifest"))


def sign_manifest(manifest: Manifest, identity: Identity) -> bytes:
    """A DSSE envelope. Raises :class:`RefusedError` (``UNKNOWN_OWNER``) unless the manifest names ``identity``."""
    _check_owner(manifest, identity.public)
    return sign(identity, MANIFEST_TYPE, payload(manifest))


def open_manifest(envelope: bytes, owner: PublicIdentity) -> tuple[Manifest, bytes]:
    """Verifies that ``owner`` signed the manifest and is named as its signer. Returns the manifest and its exact
    payload. Does not check the time; :func:`check_window` does.

    Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, ``UNKNOWN_OWNER``.
    """
    return (_open_cached if len(envelope) <= CACHED else _open)(envelope, owner)


def _open(envelope: bytes, owner: PublicIdentity) -> tuple[Manifest, bytes]:
    data = open_envelope(envelope, MANIFEST_TYPE, owner, "manifest")
    manifest = parse(data)
    _check_owner(manifest, owner)
    return manifest, data


# A custodian gets the same envelope for each release of a job's key. Errors are not cached.
_open_cached = lru_cache(maxsize=128)(_open)


def _check_owner(manifest: Manifest, owner: PublicIdentity) -> None:
    if manifest.signer != owner:
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            "the manifest names a different owner identity than the one that signed it",
            expected=manifest.signer.fingerprint[:16],
            actual=owner.fingerprint[:16],
        )


class _InTime(Protocol):
    """A manifest or a key request."""

    @property
    def not_before(self) -> int: ...

    @property
    def not_after(self) -> int: ...


def lifetime(manifest: Manifest) -> int:
    """The seconds that policies limit: the time window, and the wait for it."""
    return manifest.not_after - min(manifest.not_before, manifest.issued_at)


def check_window(manifest: _InTime, now: int, *, for_owner: bool = False) -> None:
    """Raises :class:`RefusedError` (``NOT_YET_VALID``, ``EXPIRED``) outside ``not_before`` ≤ now < ``not_after``.

    A job that starts later is valid ``for_owner`` from when it was signed, because the owner must encrypt it.
    """
    start = manifest.not_before
    if for_owner and isinstance(manifest, Manifest) and manifest.issued_at < start:
        start = min(start, max(manifest.issued_at, manifest.not_after - MAX_LIFETIME) - _OWNERS_SKEW)
    if start <= now < manifest.not_after:
        return
    early = now < start
    raise RefusedError(
        Reason.NOT_YET_VALID if early else Reason.EXPIRED,
        "the manifest is not yet valid" if early else "the manifest has expired",
        expected=f"a time {between(start, manifest.not_after)}",
        actual=moment(now),
        next_step="Wait until then." if early else "Submit the job again with a new time window.",
    )
