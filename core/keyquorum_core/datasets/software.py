"""Wheels and image layers that travel outside a job's bundle (docs/spec/software.md).

Each such file is an *item*. It comes from a public source, or from blocks in the store. A block's key follows from its
content and from a secret of its owner. So all jobs of an owner share equal blocks, and no one else can recognise them.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.datasets.body import BLOCK_BYTES, block_digest
from keyquorum_core.encoding.record_fields import JsonRecord, binary, check_members, integer, records, text
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.attachments import MAX_DOCUMENT, MAX_SOFTWARE, SOFTWARE
from keyquorum_core.job.shared_fields import PUBLIC_SOURCE

WRAPPED_SECRET_BYTES: Final = 8 + 12 + 32 + 16
MAX_BLOCKS: Final = 32_768
REPOSITORY: Final = r"[a-z0-9][a-z0-9._-]{0,127}(/[a-z0-9][a-z0-9._-]{0,127}){0,7}"

_TAG_BYTES: Final = 16
SOFTWARE_SINCE: Final = "0.6"
"""The minimum cluster version from which software is stored as items, and private manifests do not name it."""
PLAIN_BYTES: Final = BLOCK_BYTES - _TAG_BYTES
"""The bytes of a file in each of its blocks but the last."""
_SMALLEST: Final = 4096
_NONCE: Final = bytes(12)  # a key follows from its plaintext, so it never encrypts another one
_LISTED: Final = struct.Struct(">32sI")
_REFERENCE: Final = struct.Struct(">32s32s")
MAX_LIST_BYTES: Final = MAX_BLOCKS * _LISTED.size


def stored_size(length: int) -> int:
    """The size of the block for ``length`` bytes. An exact size would identify a known wheel, so this pads (Padmé)."""
    size = max(_SMALLEST, length + _TAG_BYTES)
    exponent = size.bit_length() - 1
    step = 1 << (exponent - exponent.bit_length())
    return -(-size // step) * step


def digest_of(block: bytes | memoryview) -> bytes:
    """The name of an encrypted block."""
    return block_digest(block, "blake3")


@dataclass(frozen=True, slots=True)
class SoftwareBlock:
    """A block with ``length`` bytes of a file. ``key`` is SECRET."""

    key: bytes = field(repr=False)
    digest: bytes
    length: int

    @property
    def size(self) -> int:
        return stored_size(self.length)

    @staticmethod
    def encrypt(secret: bytes, plaintext: bytes) -> tuple[SoftwareBlock, bytes]:
        """The block and its ciphertext, which are the same in each call."""
        from blake3 import blake3  # custodians do not have this package

        padded = plaintext.ljust(stored_size(len(plaintext)) - _TAG_BYTES, b"\0")
        key = blake3(padded, key=secret).digest()
        ciphertext = AESGCM(key).encrypt(_NONCE, padded, None)
        return SoftwareBlock(key, digest_of(ciphertext), len(plaintext)), ciphertext

    def decrypt(self, ciphertext: bytes | memoryview) -> memoryview:
        """Raises :class:`RefusedError` (``ARTIFACT``). The caller must compare the whole file with the manifest."""
        try:
            return memoryview(AESGCM(self.key).decrypt(_NONCE, ciphertext, None))[: self.length]
        except InvalidTag:
            raise RefusedError(Reason.ARTIFACT, "a block of the job's software does not decrypt") from None


@dataclass(frozen=True, slots=True, repr=False)
class SoftwareItem:
    """Where the subject ``name`` is: in blocks, or at a public ``source``. Raises :class:`MalformedError`."""

    name: Annotated[str, text(rf"{SOFTWARE}[\w.+!-]{{1,200}}(/[\w.+!-]{{1,200}})?")]
    size: Annotated[int, integer(0, MAX_SOFTWARE)]
    references: Annotated[bytes, binary(MAX_BLOCKS * _REFERENCE.size, 0)] = b""
    """The key and the digest of each block."""
    source: Annotated[str, text(f"({PUBLIC_SOURCE.pattern})?")] = ""
    repository: Annotated[str, text(f"({REPOSITORY})?")] = ""
    """The repository of a layer, if the source is a registry."""

    def __post_init__(self) -> None:
        check_members(self, "software item")
        count = 0 if self.source else -(-self.size // PLAIN_BYTES)
        if len(self.references) != count * _REFERENCE.size or (self.repository and not self.source):
            raise MalformedError(Reason.MALFORMED, "bad software item", expected="a source, or all of its blocks")

    @staticmethod
    def references_to(blocks: Iterable[SoftwareBlock]) -> bytes:
        return b"".join(_REFERENCE.pack(block.key, block.digest) for block in blocks)

    def blocks(self) -> Iterator[SoftwareBlock]:
        for number, (key, digest) in enumerate(_REFERENCE.iter_unpack(self.references)):
            yield SoftwareBlock(key, digest, min(PLAIN_BYTES, self.size - number * PLAIN_BYTES))


@dataclass(frozen=True, slots=True, repr=False)
class SoftwareItems(JsonRecord):
    """The file ``~keyquorum/items`` of a bundle."""

    NAME: ClassVar[str] = "list of software items"
    MAX_BYTES: ClassVar[int] = MAX_DOCUMENT

    items: Annotated[tuple[SoftwareItem, ...], records(SoftwareItem, 4096)]


def write_block_list(sizes: Mapping[bytes, int]) -> bytes:
    """What the coordinator learns of a job's software: the digest and the size of each block."""
    return b"".join(_LISTED.pack(*entry) for entry in sorted(sizes.items()))


def read_block_list(data: bytes) -> dict[bytes, int]:
    """The inverse of :func:`write_block_list`. Raises :class:`MalformedError`."""
    if 0 < len(data) <= MAX_LIST_BYTES and len(data) % _LISTED.size == 0:
        sizes: dict[bytes, int] = dict(_LISTED.iter_unpack(data))
        if write_block_list(sizes) == data and all(_SMALLEST <= size <= BLOCK_BYTES for size in sizes.values()):
            return sizes
    raise MalformedError(Reason.MALFORMED, "bad list of blocks", expected=f"1…{MAX_BLOCKS} blocks, sorted by digest")


def list_id(data: bytes) -> str:
    """The manifest's option ``blocks`` for this list."""
    return hashlib.sha256(data).hexdigest()[:32]


def owner_folder(owner: str) -> str:
    """The folder of an owner's software in the store."""
    return f"software/{hashlib.sha256(owner.encode()).hexdigest()[:32]}"


def block_path(owner: str, digest: bytes) -> str:
    return f"{owner_folder(owner)}/blocks/{digest.hex()}"


def list_path(owner: str, listed: str) -> str:
    return f"{owner_folder(owner)}/lists/{listed}"
