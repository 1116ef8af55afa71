"""An owner's request for shares from backups. It has no date, and names no cluster."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.hpke import check_public
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, Identity, PublicIdentity
from keyquorum_core.encoding.names import PRINCIPAL, read_aloud
from keyquorum_core.encoding.record_fields import JsonRecord, Sha256, binary, text
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.recovery.file import pack, require_few, unpack
from keyquorum_core.recovery.items import Item, decode_item, encode_item

REQUEST_TYPE: Final = "application/vnd.keyquorum.recovery-request.v1+json"
_SPOKEN_DIGITS: Final = 32


@dataclass(frozen=True, slots=True)
class Cover(JsonRecord, SignedRecord):
    """The signed part of a request. ``owner_hpke`` is the one-time key, to which all shares are sealed."""

    NAME: ClassVar[str] = "request for recovery"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (REQUEST_TYPE,)
    MAX_BYTES: ClassVar[int] = 448 << 10

    owner: Annotated[str, text(PRINCIPAL)]
    owner_identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    owner_hpke: Annotated[bytes, binary(320 << 10)] = field(repr=False)
    items_sha256: Sha256

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.payload()).hexdigest()

    @property
    def spoken(self) -> str:
        """The beginning of the digest, which the owner reads to each admin."""
        return read_aloud(self.digest[:_SPOKEN_DIGITS])

    def require_spoken(self, heard: str) -> None:
        """Raises :class:`RefusedError` (``DIGEST``). It does not show the digest, which must come from the owner."""
        digits = "".join(heard.split()).lower().encode("utf-8", "replace")
        if not hmac.compare_digest(digits, self.digest[:_SPOKEN_DIGITS].encode()):
            raise RefusedError(
                Reason.DIGEST,
                "this is not the digest of the request",
                expected=f"the {_SPOKEN_DIGITS} digits that `keyquorum recover` has shown to the owner",
                next_step="Have the owner read it again. If it still differs, someone else has made this request.",
            )


@dataclass(frozen=True, slots=True)
class RecoveryRequest:
    """A request that the identity in its cover has signed. The reader must check whose identity that is."""

    cover: Cover
    items: tuple[Item, ...]

    @staticmethod
    def open(data: bytes) -> RecoveryRequest:
        """Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, ``DIGEST``."""
        envelope, blocks = unpack("request", data)
        cover = Cover.verify_named(envelope, lambda claimed: claimed.owner_identity)
        # A courier could add or exchange items.
        if _items_digest(blocks) != cover.items_sha256:
            raise RefusedError(
                Reason.DIGEST, "the request's items are not those that were signed", next_step="Copy the file again."
            )
        check_public(cover.owner_hpke)
        return RecoveryRequest(cover, tuple(map(decode_item, blocks)))


def write_request(owner: str, signer: Identity, one_time_key: bytes, items: Sequence[Item]) -> tuple[Cover, bytes]:
    """The cover and the file of a new request. ``one_time_key`` is public. Raises :class:`MalformedError`."""
    require_few(len(items))
    blocks = [encode_item(item) for item in items]
    cover = Cover(owner, signer.public, one_time_key, _items_digest(blocks))
    return cover, pack("request", cover.sign(signer), blocks)


def _items_digest(blocks: Sequence[bytes]) -> str:
    return H("keyquorum/v1/recovery-items", *blocks).hex()
