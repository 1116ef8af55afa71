"""What an owner can ask for in a recovery.

An item never has a derivation context. Its reader computes that from the owner's name, so no request reaches the keys
of another name, or an epoch's sealing key.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final, TypeAlias

from keyquorum_core import derivation
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.record_fields import JsonRecord, KeyId, binary, integer, one_of, text
from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job import manifest as manifests
from keyquorum_core.job.shared_fields import KEY_PURPOSES, job_id, subject
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.release.key_request import key_subject
from keyquorum_core.release.slots import SLOT_BYTES, SlotScope


@dataclass(frozen=True, slots=True)
class NamedKey(JsonRecord):
    """The key of a key request: a data key, or a derived key."""

    NAME: ClassVar[str] = "named key"

    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    purpose: Annotated[str, one_of(KEY_PURPOSES)]
    name: KeyId

    def context(self, owner: str) -> bytes:
        return derivation.context(self.key_id, self.epoch, self.purpose, key_subject(owner, self.name))


@dataclass(frozen=True, slots=True)
class SlotItem(JsonRecord):
    """The key of a small ciphertext."""

    NAME: ClassVar[str] = "small secret"

    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    name: KeyId
    classification: Annotated[str, text("[a-z0-9-]{1,32}")]
    export_control: Annotated[str, text("[A-Za-z0-9. -]{0,64}")]
    slot: Annotated[bytes, binary(SLOT_BYTES, SLOT_BYTES)]

    def context(self, owner: str) -> bytes:
        scope = SlotScope(self.key_id, owner, self.name, self.classification, self.export_control)
        return scope.contexts(self.epoch, [self.slot])[0]


@dataclass(frozen=True, slots=True)
class JobKey:
    """The derived key of the job with this manifest. ``signed`` is the manifest's payload."""

    NAME: ClassVar[str] = "job"

    manifest: manifests.Manifest
    signed: bytes = field(repr=False)

    @staticmethod
    def parse(data: bytes) -> JobKey:
        return JobKey(manifests.parse(data), data)

    def payload(self) -> bytes:
        return self.signed

    @property
    def key_id(self) -> str:
        return self.manifest.key_id

    @property
    def epoch(self) -> int:
        return self.manifest.epoch

    @property
    def job_id(self) -> str:
        return job_id(self.signed)

    def context(self, owner: str) -> bytes:
        """The manifest names its owner itself."""
        return JobBinding(self.job_id, subject(self.signed), self.key_id, self.epoch).context()


@dataclass(frozen=True, slots=True)
class SealedKey:
    """The key in a header: that of a data set, an age file or a packed job."""

    NAME: ClassVar[str] = "sealed key"

    header: DataSetHeader

    @staticmethod
    def parse(data: bytes) -> SealedKey:
        return SealedKey(DataSetHeader.open(data))

    def payload(self) -> bytes:
        return self.header.encoded

    @property
    def key_id(self) -> str:
        return self.header.key_id

    @property
    def epoch(self) -> int:
        return self.header.epoch

    def context(self, owner: str) -> bytes:
        """Identifies the parts. It does not depend on their signer. No key is derived from it."""
        header = self.header
        place = header.key_id.encode(), u64be(header.epoch)
        return H("keyquorum/v1/recovery-parts", bytes.fromhex(header.digest), *place, *header.entries)


Item: TypeAlias = NamedKey | SlotItem | JobKey | SealedKey
_KINDS: Final[dict[bytes, type[Item]]] = {b"k": NamedKey, b"s": SlotItem, b"j": JobKey, b"h": SealedKey}
_LETTERS: Final = {kind: letter for letter, kind in _KINDS.items()}


def encode_item(item: Item) -> bytes:
    return _LETTERS[type(item)] + item.payload()


def decode_item(data: bytes) -> Item:
    """Raises :class:`MalformedError`, and the errors of :meth:`DataSetHeader.open`."""
    kind = _KINDS.get(data[:1])
    if kind is None:
        raise MalformedError(Reason.UNSUPPORTED, "the request has an item of an unknown kind", actual=ascii(data[:1]))
    return kind.parse(data[1:])
