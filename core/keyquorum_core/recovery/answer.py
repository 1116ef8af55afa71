"""One backup's answer to a request: a share or a refusal for each item, sealed to the owner's one-time key.

A backup has no signing key, so NOTHING IN AN ANSWER IS VERIFIED. Its shares count only by what they open.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from keyquorum_core import derivation
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.datasets.sealing_key import sealing_context, seed_keys
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.record_fields import Cluster, CustodianId, JsonRecord, Sha256, integer, sequence, string
from keyquorum_core.encoding.strict_json import loads
from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.errors import MalformedError, Reason, RefusedError, printable
from keyquorum_core.quorum import Quorum, load_quorum_document
from keyquorum_core.recovery.file import pack, unpack
from keyquorum_core.recovery.items import Item, SealedKey
from keyquorum_core.recovery.request import Cover, RecoveryRequest
from keyquorum_core.times import LAST_SECOND

_MAX_RULES: Final = 255
_REFUSED: Final = b"\xff"
_MAX_REFUSAL: Final = 400


@dataclass(frozen=True, slots=True)
class RecoveryShare:
    """A custodian's contributions or parts for one item, by seed index. ``quorum`` is that of the item's epoch."""

    quorum: Quorum
    values: Mapping[int, bytes] = field(repr=False)


class EpochSeeds:
    """One custodian's seeds of an epoch. SECRET."""

    def __init__(self, seeds: Mapping[int, bytes], quorum: Quorum, suite: str) -> None:
        self._seeds = seeds
        self._quorum = quorum
        self._suite = suite
        self._sealing_keys: Mapping[int, RecipientKey] = {}

    def share(self, item: Item, owner: str) -> RecoveryShare:
        """What a running custodian would release for this item. Raises ``UNSEAL`` for a header that does not open."""
        if not isinstance(item, SealedKey):
            return RecoveryShare(self._quorum, derivation.contributions(self._seeds, item.context(owner)))
        if not self._sealing_keys:
            context = sealing_context(item.key_id, item.epoch, self._suite)
            self._sealing_keys = seed_keys(self._suite, derivation.contributions(self._seeds, context))
        return RecoveryShare(self._quorum, item.header.open_parts(self._sealing_keys))


@dataclass(frozen=True, slots=True)
class AnswerHead(JsonRecord):
    """Who answers which request. ``rules`` are the quorum documents of the epochs, as JSON texts."""

    NAME: ClassVar[str] = "answer of a recovery"
    MAX_BYTES: ClassVar[int] = 1 << 20

    request: Sha256
    cluster: Cluster
    custodian: CustodianId
    backed_up_at: Annotated[int, integer(0, LAST_SECOND)]
    rules: Annotated[tuple[str, ...], sequence(string(1 << 16), _MAX_RULES)]

    def info(self, number: int) -> bytes:
        """HPKE ``info`` of the share for the item with this number."""
        return H("keyquorum/v1/recovery-share", hashlib.sha256(self.payload()).digest(), u64be(number))


def write_answer(
    cover: Cover, shares: Sequence[RecoveryShare | str], *, cluster: str, custodian: str, backed_up_at: int
) -> bytes:
    """The file of an answer. ``shares`` has one entry for each item: a share, or why it is refused."""
    quorums = list(dict.fromkeys(share.quorum for share in shares if isinstance(share, RecoveryShare)))
    head = AnswerHead(cover.digest, cluster, custodian, backed_up_at, tuple(map(_document, quorums)))

    def sealed() -> Iterable[bytes]:
        for number, share in enumerate(shares):
            if isinstance(share, str):
                plaintext = _REFUSED + share[:_MAX_REFUSAL].encode()
            else:
                plaintext = bytes([quorums.index(share.quorum)]) + derivation.encode_contributions(share.values)
            yield seal(cover.owner_hpke, plaintext, head.info(number))

    return pack("answer", head.payload(), sealed())


def _document(quorum: Quorum) -> str:
    custodians = [{"id": member.id, "jurisdiction": member.jurisdiction} for member in quorum.committee]
    return jcs.dumps({"custodians": custodians, "quorum": quorum.rule}).decode()


class RecoveryAnswer:
    """An answer to ``request``. Raises :class:`MalformedError`, and ``DIGEST`` if it answers another request."""

    def __init__(self, data: bytes, request: RecoveryRequest) -> None:
        payload, self._blocks = unpack("answer", data)
        self.head = AnswerHead.parse(payload)
        if self.head.request != request.cover.digest:
            raise RefusedError(
                Reason.DIGEST, "this answers another request", next_step="Send the admin this folder's request."
            )
        if len(self._blocks) != len(request.items):
            raise MalformedError(Reason.MALFORMED, "the answer is cut short", next_step="Copy the file again.")
        self._quorums: dict[int, Quorum] = {}

    def share(self, number: int, one_time_key: RecipientKey) -> RecoveryShare | str:
        """The share for the item with this number, or why it was refused. Raises ``UNSEAL`` for a changed file, and
        the errors of an invalid share or rule."""
        try:
            plaintext = one_time_key.open(self._blocks[number], self.head.info(number))
        except RefusedError:
            raise RefusedError(Reason.UNSEAL, "its file was changed") from None
        if plaintext.startswith(_REFUSED):
            return " ".join(printable(plaintext[1:].decode("utf-8", "replace")[:_MAX_REFUSAL]).split())
        if not plaintext or plaintext[0] >= len(self.head.rules):
            raise MalformedError(Reason.MALFORMED, "its share names no quorum rule")
        quorum = self._quorum(plaintext[0])
        return RecoveryShare(
            quorum, derivation.decode_contributions(plaintext[1:], quorum.indices_of(self.head.custodian))
        )

    def _quorum(self, number: int) -> Quorum:
        if number not in self._quorums:
            self._quorums[number] = load_quorum_document(loads(self.head.rules[number].encode(), "quorum rule"))
        return self._quorums[number]
