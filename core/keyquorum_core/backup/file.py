"""The file of a custodian's backup. It is encrypted to offline recipients and signed by the custodian.

::

    "keyquorum/v1/backup\\n" ‖ block(opening) ‖ frame… ‖ u32be(0) ‖ block(statement)

A block is u32be(length) ‖ bytes. A frame is u32be(1 … 1 MiB) ‖ bytes of the body. The **opening** names the custodian
and contains the body's key, HPKE-sealed to each recipient. The **body** is an artifact
(:mod:`keyquorum_core.job.artifact`) of records (:mod:`keyquorum_core.backup.records`), encrypted with that key. The
**statement** is a DSSE envelope by the custodian's identity. It comes last because it contains the body's digest. With
the statement, a reader without a recipient's key can tell what the backup contains and that it is complete. Exact
bytes: docs/spec/backup.md.
"""

from __future__ import annotations

import base64
import hashlib
import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Final

from keyquorum_core.backup.records import BackupBodyRecord, read_records, write_record
from keyquorum_core.crypto.hpke import RecipientKey, check_public, seal
from keyquorum_core.crypto.signing import Identity, PublicIdentity, Unverified, sign
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import MAX_EPOCHS, SHA256_HEX
from keyquorum_core.encoding.record_fields import (
    Cluster,
    Count,
    CustodianId,
    FieldKind,
    JsonRecord,
    KeyId,
    Sha256,
    Time,
    check_members,
    integer,
    one_of,
    read_members,
    records,
    string,
    text,
    texts,
    write_members,
)
from keyquorum_core.encoding.streams import ByteSink, ByteSource, fill, write_all
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.job.artifact import KEY_BYTES, DecryptingReader, EncryptingWriter
from keyquorum_core.quorum import MAX_SEEDS_EACH

BACKUP_TYPE: Final = "application/vnd.keyquorum.backup.v1+json"
MAGIC: Final = b"keyquorum/v1/backup\n"
MAX_RECIPIENTS: Final = 16
KEYSTORE: Final = "keystore"
TOKEN: Final = "token"  # noqa: S105 - a place
"""Where an epoch's seeds are stored. A token does not export seeds, so they are not in the backup."""

_FRAME: Final = 1 << 20
_MAX_OPENING: Final = 8 << 20
_MAX_STATEMENT: Final = 32 << 20
_MAX_SEALED: Final = 256 << 10
_ID: Final = re.compile(r"[0-9a-f]{32}", re.ASCII)


def fingerprint(public: bytes) -> str:
    """The name of a recipient in a backup: the hex SHA-256 of its encoded HPKE key."""
    return hashlib.sha256(public).hexdigest()


def _read_recipients(members: Fields, name: str) -> tuple[tuple[str, bytes], ...]:
    recipients = []
    for entry in members.objects(name, max_items=MAX_RECIPIENTS):
        recipients.append((entry.text("fingerprint"), entry.base64("sealed", max_bytes=_MAX_SEALED)))
        entry.done()
    return tuple(recipients)


_FINGERPRINTS: Final = texts(text(SHA256_HEX), MAX_RECIPIENTS, 1)
_RECIPIENTS: Final = FieldKind(
    f"1…{MAX_RECIPIENTS} fingerprints with sealed keys, sorted, each once",
    lambda value: _FINGERPRINTS.fits(tuple(name for name, _ in value)),
    _read_recipients,
    lambda value: [{"fingerprint": name, "sealed": base64.b64encode(sealed).decode()} for name, sealed in value],
)


@dataclass(frozen=True, slots=True)
class BackupOpening:
    """The opening of a backup: the custodian's name, and the body's key for each recipient. ``recipients`` are pairs of
    :func:`fingerprint` and sealed key, in ascending order."""

    backup_id: Annotated[str, text(_ID)]
    cluster: Cluster
    custodian: CustodianId
    recipients: Annotated[tuple[tuple[str, bytes], ...], _RECIPIENTS]

    def __post_init__(self) -> None:
        check_members(self, "backup opening")

    def payload(self) -> bytes:
        """RFC 8785 JSON."""
        return jcs.dumps({**write_members(self), "format": 1})

    @staticmethod
    def parse(data: bytes) -> BackupOpening:
        """Strict inverse of :meth:`payload`. Raises :class:`MalformedError`, ``UNSUPPORTED`` for another format."""
        fields = canonical(data, "backup opening", _MAX_OPENING)
        number = fields.integer("format")
        if number != 1:
            raise MalformedError(
                Reason.UNSUPPORTED,
                "this release does not know the format of the backup",
                expected="format 1",
                actual=f"format {number}",
                next_step="Use the release that wrote the backup, or a newer one.",
            )
        return read_members(BackupOpening, fields)

    def associated_data(self) -> bytes:
        """The associated data of the encrypted body."""
        return transcript(
            "keyquorum/v1/backup-body", self.backup_id.encode(), self.cluster.encode(), self.custodian.encode()
        )

    @staticmethod
    def sealed_to(
        backup_id: str, cluster: str, custodian: str, key: bytes, recipients: Sequence[bytes]
    ) -> BackupOpening:
        """An opening with ``key`` sealed to each of ``recipients``, which are encoded HPKE keys. Raises
        :class:`MalformedError`, ``UNSUPPORTED``."""
        sealed = {}
        for public in recipients:
            check_public(public)
            sealed[fingerprint(public)] = seal(public, key, _key_info(backup_id, cluster, custodian, public))
        return BackupOpening(backup_id, cluster, custodian, tuple(sorted(sealed.items())))

    def open_key(self, recipient: RecipientKey) -> bytes:
        """The body's key. Raises :class:`RefusedError`: ``RECIPIENT`` if it is sealed only to others, or ``UNSEAL``."""
        mine = fingerprint(recipient.public)
        sealed = dict(self.recipients).get(mine)
        if sealed is None:
            raise RefusedError(
                Reason.RECIPIENT,
                "the backup is not encrypted to this key",
                expected=", ".join(name[:16] for name, _ in self.recipients),
                actual=mine[:16],
                next_step="Use the key file of one of these recipients.",
            )
        return recipient.open(sealed, _key_info(self.backup_id, self.cluster, self.custodian, recipient.public))


def _key_info(backup_id: str, cluster: str, custodian: str, public: bytes) -> bytes:
    return transcript("keyquorum/v1/backup-key", backup_id.encode(), cluster.encode(), custodian.encode(), public)


@dataclass(frozen=True, slots=True)
class BackedEpoch:
    """An epoch in a backup. ``certificate`` is the digest of its certificate, and ``seeds`` the number of its seeds in
    the backup. These are all seeds that the custodian holds. It is 0 if the epoch is destroyed, or if its seeds are
    ``held`` in a ``token`` instead of the ``keystore``."""

    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    state: Annotated[str, one_of(("active", "retired", "destroyed"))]
    certificate: Sha256
    seeds: Annotated[int, integer(0, MAX_SEEDS_EACH)]
    held: Annotated[str, one_of((KEYSTORE, TOKEN))] = KEYSTORE

    def __post_init__(self) -> None:
        check_members(self, "backed-up epoch")

    def as_json(self) -> dict[str, object]:
        return write_members(self)


def _are_epochs(value: object) -> bool:
    if not isinstance(value, tuple) or not all(isinstance(each, BackedEpoch) for each in value):
        return False
    where = [(each.key_id, each.epoch) for each in value]
    return len(where) <= MAX_EPOCHS and where == sorted(set(where))


_EPOCHS: Final = replace(
    records(BackedEpoch, MAX_EPOCHS), words=f"at most {MAX_EPOCHS} epochs, sorted, each once", fits=_are_epochs
)


@dataclass(frozen=True, slots=True)
class BackupStatement(JsonRecord):
    """The custodian's signed statement about the content of a backup at ``created_at`` (unix seconds).

    ``sequence`` counts the custodian's backups, and continues after a restore. Digests are hex SHA-256 of the opening
    and of the body's bytes in the frames. ``ledger_size`` is 0 if the custodian has seen no ledger. ``highest_time`` is
    the latest time that its clock ever showed.
    """

    NAME: ClassVar[str] = "backup statement"
    MAX_BYTES: ClassVar[int] = _MAX_STATEMENT

    backup_id: Annotated[str, text(_ID)]
    cluster: Cluster
    custodian: CustodianId
    jurisdiction: Annotated[str, string(2)]
    created_at: Time
    highest_time: Time
    sequence: Annotated[int, integer(1)]
    roster_version: Annotated[int, integer(1)]
    roster_digest: Sha256
    ledger_size: Count
    epochs: Annotated[tuple[BackedEpoch, ...], _EPOCHS]
    opening_sha256: Sha256
    body_sha256: Sha256
    body_bytes: Count

    @property
    def digest(self) -> str:
        """Hex SHA-256 of the payload. The approval of a restore names it."""
        return hashlib.sha256(self.payload()).hexdigest()


def open_statement(envelope: bytes, signer: PublicIdentity) -> BackupStatement:
    """Verifies a statement that the custodian ``signer`` signed. Raises ``SIGNATURE…`` and :class:`MalformedError`."""
    unverified = Unverified(envelope, BACKUP_TYPE, "backup statement", 2 * _MAX_STATEMENT)
    return BackupStatement.parse(unverified.open(signer, "the backup statement"))


class BackupWriter:
    """Writes a backup to ``sink``. It is complete only after :meth:`finish`. Use each instance only once. It needs 2
    MiB of memory."""

    def __init__(
        self,
        sink: ByteSink,
        recipients: Sequence[bytes],
        *,
        cluster: str,
        custodian: str,
        rng: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        key = rng(KEY_BYTES)
        self.opening = BackupOpening.sealed_to(rng(16).hex(), cluster, custodian, key, recipients)
        self._sink = sink
        payload = self.opening.payload()
        self.opening_sha256 = hashlib.sha256(payload).hexdigest()
        write_all(sink, memoryview(MAGIC + _block(payload)))
        self._frames = _FrameSink(sink)
        self._body = EncryptingWriter(key, self._frames, self.opening.associated_data(), rng=rng)

    def add(self, record: BackupBodyRecord) -> None:
        """Writes the next record. Records must be in the order of :mod:`keyquorum_core.backup.records`."""
        write_record(self._body, record)

    def close_body(self) -> tuple[str, int]:
        """Ends the body. Returns its hex SHA-256 and its size in bytes, for the statement."""
        self._body.close()
        write_all(self._sink, memoryview(bytes(4)))
        return self._frames.digest.hexdigest(), self._frames.size

    def finish(self, statement: BackupStatement, identity: Identity) -> None:
        """Signs and writes the statement, which completes the backup."""
        write_all(self._sink, memoryview(_block(sign(identity, BACKUP_TYPE, statement.payload()))))


class BackupReader:
    """Reads and checks a backup from ``source``. :attr:`opening` is available at once. Then read :meth:`records` to the
    end, or call :meth:`skip` if there is no key. After that, :attr:`statement` and its :attr:`envelope` are available.

    Raises :class:`MalformedError` for an invalid backup, ``RECIPIENT`` and ``UNSEAL`` for a wrong key, ``ARTIFACT`` if
    the body was changed, and ``DIGEST`` if opening, body and statement do not belong together.
    """

    def __init__(self, source: ByteSource) -> None:
        self._source = source
        if _exactly(source, len(MAGIC), "the backup's first line") != MAGIC:
            raise MalformedError(Reason.MALFORMED, "this is not a custodian's backup", expected=MAGIC.decode().strip())
        payload = _read_block(source, "the backup's opening", _MAX_OPENING)
        self.opening = BackupOpening.parse(payload)
        self._opening_sha256 = hashlib.sha256(payload).hexdigest()
        self._frames = _FrameSource(source)
        self._envelope = b""
        self._statement: BackupStatement | None = None

    def records(self, recipient: RecipientKey) -> Iterator[BackupBodyRecord]:
        """The records of the body. At its end, everything except the signature has been checked."""
        key = self.opening.open_key(recipient)
        with DecryptingReader(key, self._frames, self.opening.associated_data()) as body:
            yield from read_records(body)
            if not body.finished:
                raise RefusedError(Reason.ARTIFACT, "the backup's body is incomplete")
        self._finish()

    def skip(self) -> None:
        """Reads to the end without a key. This checks the digests and the structure."""
        while self._frames.read(_FRAME):
            pass
        self._finish()

    def _finish(self) -> None:
        if self._frames.read(1):
            raise MalformedError(Reason.MALFORMED, "there is data after the end of the backup's body")
        self._envelope = _read_block(self._source, "the backup's statement", 2 * _MAX_STATEMENT)
        if self._source.read(1):
            raise MalformedError(Reason.MALFORMED, "there is data after the backup's statement")
        payload = Unverified(self._envelope, BACKUP_TYPE, "backup statement", 2 * _MAX_STATEMENT).payload
        statement = BackupStatement.parse(payload)
        for what, expected, actual in (
            ("id", statement.backup_id, self.opening.backup_id),
            ("cluster", statement.cluster, self.opening.cluster),
            ("custodian", statement.custodian, self.opening.custodian),
            ("opening", statement.opening_sha256, self._opening_sha256),
            ("size of the body", statement.body_bytes, self._frames.size),
            ("body", statement.body_sha256, self._frames.digest.hexdigest()),
        ):
            if expected != actual:
                raise RefusedError(
                    Reason.DIGEST,
                    f"the backup does not fit its statement: different {what}",
                    expected=expected,
                    actual=actual,
                    next_step="The backup was changed, or combined from two. Use another copy.",
                )
        self._statement = statement

    @property
    def statement(self) -> BackupStatement:
        """The statement, NOT VERIFIED; use :func:`open_statement`. Raises ``STATE`` before the end was read."""
        if self._statement is None:
            raise StateError(Reason.STATE, "the backup was not read to its end")
        return self._statement

    @property
    def envelope(self) -> bytes:
        return self._envelope


class _FrameSink:
    def __init__(self, sink: ByteSink) -> None:
        self._sink = sink
        self.digest = hashlib.sha256()
        self.size = 0

    def write(self, data: memoryview, /) -> int:
        part = data[:_FRAME]
        write_all(self._sink, memoryview(len(part).to_bytes(4, "big")))
        write_all(self._sink, part)
        self.digest.update(part)
        self.size += len(part)
        return len(part)


class _FrameSource:
    def __init__(self, source: ByteSource) -> None:
        self._source = source
        self._left = 0
        self._ended = False
        self.digest = hashlib.sha256()
        self.size = 0

    def read(self, size: int, /) -> bytes:
        if not self._left and not self._ended:
            self._left = int.from_bytes(_exactly(self._source, 4, "a frame of the backup"), "big")
            if self._left > _FRAME:
                raise MalformedError(
                    Reason.TOO_LARGE, "a frame of the backup is too large", expected=_FRAME, actual=self._left
                )
            self._ended = not self._left
        if self._ended or size <= 0:
            return b""
        data = _exactly(self._source, min(size, self._left), "a frame of the backup")
        self._left -= len(data)
        self.digest.update(data)
        self.size += len(data)
        return data


def _block(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def _read_block(source: ByteSource, what: str, limit: int) -> bytes:
    size = int.from_bytes(_exactly(source, 4, what), "big")
    if not 1 <= size <= limit:
        raise MalformedError(Reason.TOO_LARGE, f"{what} has a bad length", expected=f"1…{limit} bytes", actual=size)
    return _exactly(source, size, what)


def _exactly(source: ByteSource, size: int, what: str) -> bytes:
    out = bytearray()
    while len(out) < size:  # in pieces, so that a false length does not use up memory
        piece = memoryview(bytearray(min(_FRAME, size - len(out))))
        got = fill(source, piece)
        out += piece[:got]
        if got < len(piece):
            raise MalformedError(
                Reason.MALFORMED, f"the backup ends in {what}", expected=f"{size} bytes", actual=len(out)
            )
    return bytes(out)
