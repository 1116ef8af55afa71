"""What the ranks of a job on several machines tell each other, and the keys of one attempt (docs/spec/ranks.md).

Each rank first publishes a :class:`Card`. The cards of all ranks make an :class:`Attempt`. Custodians release the
attempt's key only to the attested workers that it lists. Everything that a rank says afterwards is a :class:`RankNote`
under that key. The coordinator only carries cards and notes.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Final

from keyquorum_core.derivation import DerivedKey, context, hkdf_sha256
from keyquorum_core.encoding.record_fields import Bool, Count, JsonRecord, Sha256, binary, integer, sequence, text
from keyquorum_core.encoding.transcript import H, u64be
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.artifact import binding, decrypt_stream, encrypt_stream
from keyquorum_core.job.live_artifacts import CHECKPOINT_KINDS
from keyquorum_core.job.shared_fields import MAX_NODES

MAX_SEALED_NOTE: Final = 4096
AGREEMENT_CHECK: Final = "agreement"
"""The ``check`` in the error of a rank that has no key in common with the others."""


def kind_of(kind: str, rank: int) -> str:
    """The name under which a rank stores its ``result``, its ``log`` or a checkpoint. Rank 0 has the job's own."""
    prefix = {"result": "part-", "log": "log-"}.get(kind, kind)
    return f"{prefix}{rank}" if rank else kind


RANK_KINDS: Final = {
    kind_of(kind, rank): rank for kind in ("result", "log", *CHECKPOINT_KINDS) for rank in range(1, MAX_NODES)
}
"""The artifacts of all ranks but the first, each with its rank."""
CHECKPOINT_PARTS: Final = {kind_of(kind, rank): rank for kind in CHECKPOINT_KINDS for rank in range(MAX_NODES)}
"""The artifacts that hold a checkpoint or a rank's part of one, each with its rank."""
LABEL_BYTES: Final = 32
"""The size of the label with which a rank's part of a checkpoint begins."""


def line_start(rank: int) -> bytes:
    """The start of each line in a rank's log."""
    return f"[rank {rank}] ".encode()


def attempt_digest(ranks: Sequence[str]) -> str:
    """Names an attempt. ``ranks`` has the digest of each rank's recipient key, which is new for each attempt."""
    return H("keyquorum/v1/attempt", *map(bytes.fromhex, ranks)).hex()


def attempt_context(key_id: str, epoch: int, subject: bytes, ranks: Sequence[str]) -> bytes:
    """The derivation context of an attempt's key. ``subject`` is the SHA-256 of the manifest's payload."""
    about = H("keyquorum/v1/network", subject, bytes.fromhex(attempt_digest(ranks)))
    return context(key_id, epoch, "network", about)


def attempt_key(derived: DerivedKey, opened: Sequence[bytes]) -> DerivedKey:
    """The attempt's key. ``derived`` is for :func:`attempt_context`. ``opened`` has the root of the job's key, and the
    key of each header in the release."""
    return replace(derived, root=H("keyquorum/v1/attempt-root", derived.root, *opened))


def rank_checkpoint_binding(job_id: str, rank: int, label: bytes) -> bytes:
    """The associated data of one rank's part of the checkpoint ``label``."""
    return binding(job_id, f"checkpoint/{rank}", label)


@dataclass(frozen=True, slots=True)
class Card(JsonRecord):
    """A rank's keys and address. It is authentic only once that rank has sealed a note under the attempt's keys."""

    NAME: ClassVar[str] = "card of a rank"
    MAX_BYTES: ClassVar[int] = 512

    recipient_sha256: Sha256
    public_key: Annotated[bytes, binary(32, 32)]
    """For WireGuard."""
    endpoint: Annotated[str, text(r"([A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:.]{2,45}\]):[1-9][0-9]{0,4}")]


@dataclass(frozen=True, slots=True)
class RankNote(JsonRecord):
    """All that one rank has to tell the others. A note with a higher ``number`` replaces it."""

    NAME: ClassVar[str] = "note of a rank"
    MAX_BYTES: ClassVar[int] = 2048

    number: Count
    heard: Annotated[tuple[int, ...], sequence(integer(), MAX_NODES, 2)]
    """For each rank, the number of its newest note that this rank had read."""
    lease_ms: Count
    """How much of its lease was left after it had read them."""
    step: Annotated[int, integer(0, 2)] = 0
    """0 while it prepares, 1 when its program can start, 2 when its program has ended or will not start."""
    failed: Bool = False
    restored: Annotated[tuple[str, ...], sequence(text("([0-9a-f]{64})?"), 2)] = ()
    """For each stored checkpoint that it has tried: its label, or nothing if it was of no use."""
    stage: Count = 0
    """Counts the three steps of each checkpoint, and has a fixed value for the last checkpoint of a failed job."""
    saved: Count = 0
    """The stage at which it last stored its part of a checkpoint."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """The keys of one attempt. Two ranks have the same ones only if they have the same cards, headers and grants."""

    job_id: str
    cards: tuple[Card, ...]
    secret: bytes = field(repr=False)

    @staticmethod
    def listed(cards: Sequence[Card], nodes: int, rank: int, own: Card) -> tuple[str, ...]:
        """The member ``ranks`` of this rank's releases. Raises :class:`RefusedError` (``BINDING``)."""
        # A coordinator could run the job on fewer machines than its owner signed for.
        if len(cards) != nodes:
            raise _refused("has another number of machines than the job")
        # It could give two machines one rank, replace this rank's key, or show the cards of an earlier attempt.
        if cards[rank] != own:
            raise _refused("has another card for this rank")
        ranks = tuple(each.recipient_sha256 for each in cards)
        # It could let one machine count as several.
        if len(set(ranks)) != nodes:
            raise _refused("names a machine twice")
        return ranks

    @staticmethod
    def of(job_id: str, cards: Sequence[Card], inputs: bytes, key: DerivedKey) -> Attempt:
        """``key`` is from :func:`attempt_key`. ``inputs`` is the digest of the job's headers and grants."""
        view = H("keyquorum/v1/cards", inputs, *(each.payload() for each in cards))
        secret = hkdf_sha256(key.root, salt=view, info=b"keyquorum/v1/attempt-secret", length=32)
        return Attempt(job_id, tuple(cards), secret)

    @property
    def preshared_key(self) -> bytes:
        """For WireGuard. SECRET."""
        return self._key(b"preshared")

    @property
    def parts_key(self) -> bytes:
        """Encrypts the output and the log that a rank sends to the first one. SECRET."""
        return self._key(b"parts")

    def label(self, stage: int) -> bytes:
        """Names the checkpoint that all ranks make at this stage: 32 bytes."""
        digest = attempt_digest([each.recipient_sha256 for each in self.cards])
        return H("keyquorum/v1/checkpoint-label", bytes.fromhex(digest), u64be(stage))

    def seal(self, rank: int, note: RankNote) -> bytes:
        """The note of ``rank``, encrypted. All sealed notes have one size."""
        sink, padded = io.BytesIO(), note.payload().ljust(RankNote.MAX_BYTES)
        encrypt_stream(self._key(b"notes"), io.BytesIO(padded), sink, binding(self.job_id, f"note/{rank}"))
        return sink.getvalue()

    def open(self, rank: int, sealed: bytes) -> RankNote:
        """The inverse of :meth:`seal`. Raises :class:`RefusedError` and :class:`MalformedError`."""
        sink = io.BytesIO()
        source = io.BytesIO(sealed[:MAX_SEALED_NOTE])
        decrypt_stream(self._key(b"notes"), source, sink, binding(self.job_id, f"note/{rank}"))
        note = RankNote.parse(sink.getvalue().rstrip(b" "))
        if len(note.heard) != len(self.cards):
            raise _refused("has another number of machines than a rank's note")
        return note

    def _key(self, name: bytes) -> bytes:
        return hkdf_sha256(self.secret, salt=b"", info=b"keyquorum/v1/attempt-" + name, length=32)


def _refused(why: str) -> RefusedError:
    return RefusedError(
        Reason.BINDING,
        f"the coordinator's list of ranks {why}",
        next_step="The job is started again. If this repeats, tell the coordinator's operator.",
    )
