"""The exact bytes of a release: the ledger leaf, the window statements and the custodians' answers.

A custodian seals its share to the recipient and signs the answer with a short-lived Ed25519 *answer key*. The
custodian's hybrid identity certifies a new answer key for every 30-second window, in a :class:`WindowStatement`
statement that is signed ahead of the releases (docs/adr/0005-short-lived-answer-keys.md). An answer to a job's worker
is kept as a :class:`Receipt`, which never expires. So the identity signs it too. Whether to release is decided
elsewhere. Exact bytes: docs/spec/release.md.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Annotated, ClassVar, Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keyquorum_core.ceremony.key_policy import MAX_LEASE, MIN_LEASE
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import Identity, PublicIdentity, ed25519_public
from keyquorum_core.derivation import CONTRIBUTION_SIZE, decode_contributions, encode_contributions
from keyquorum_core.encoding.names import JOB_ID, KEY_ID, SHA256_HEX, check, within
from keyquorum_core.encoding.record_fields import Cluster, Count, CustodianId, JsonRecord, Time, text
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.encoding.transcript import H, transcript, u64be
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job import ranks as job_ranks
from keyquorum_core.job.shared_fields import EGRESS, MAX_DATA_SETS, MAX_NODES
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.clocks import AHEAD, compared
from keyquorum_core.release.slots import MAX_SLOTS
from keyquorum_core.times import between, duration, moment

WINDOW_TYPE: Final = "application/vnd.keyquorum.window.v1+json"
LEAF_TYPE: Final = "release.intent"
NOT_ACCEPTED: Final = frozenset(
    {Reason.MEASUREMENT, Reason.TCB, Reason.VMPL, Reason.PLATFORM, Reason.CHIP_ID, Reason.PROVENANCE}
)
"""The reasons that an unchanged machine gets when a grace period ends, or when operators accept less."""
_PAIR: Final = 64 + 3309
_MOST_RECEIPTS: Final = 64
MAX_IDENTITY_SIGNATURE: Final = _PAIR + 32 * _MOST_RECEIPTS
"""The bytes of an Ed25519 and an ML-DSA-65 signature, and of the digests of the receipts that share them."""
WINDOW_SECONDS: Final = 30
WINDOW_LIFETIME: Final = 2 * WINDOW_SECONDS
"""Answer key and nonce of a window stay valid during the next window, for requests that are under way at its end."""


_LEAF: Final = re.compile(
    rb'\{"development":(true|false),"epoch":(0|[1-9][0-9]{0,15}),"evidence_sha256":"([0-9a-f]{64})","job_id":"([a-z2-7]{26})",'
    rb'"key_id":"([a-z0-9._-]{1,64})","manifest_sha256":"([0-9a-f]{64})","recipient":"(owner|worker)",'
    rb'"recipient_sha256":"([0-9a-f]{64})","time":(0|[1-9][0-9]{0,15}),"type":"release\.intent"\}'
)


@dataclass(frozen=True, slots=True)
class ReleaseEntry:
    """The ledger leaf that announces a release. It contains only digests and fixed words. Digests are lower-case hex of
    32 bytes, ``time`` is in unix seconds, and ``recipient`` is ``owner`` or ``worker``. For an owner,
    ``evidence_sha256`` is the SHA-256 of no bytes.

    Raises :class:`MalformedError` (``LEAF``, ``MALFORMED``) for invalid values.
    """

    job_id: str
    manifest_sha256: str
    recipient_sha256: str
    evidence_sha256: str
    key_id: str
    epoch: int
    time: int
    recipient: str
    development: bool = False
    """Whether the evidence is from development hardware, which proves nothing. Custodians refuse a wrong value."""
    type: str = LEAF_TYPE
    data: tuple[str, ...] = ()
    """The sorted digests of the data sets that go to a worker or a grantee. Left out if there are none."""
    egress: tuple[str, ...] = ()
    """The destinations in the job's manifest. The member is left out if there are none."""
    slots: int = 0
    """The number of slots in a key request. The member is left out if there are none."""
    delegate_sha256: str = ""
    """Who acted in the owner's place. The member is left out if the owner did."""
    ranks: tuple[str, ...] = ()
    """For a worker of a job on several machines: the ``recipient_sha256`` of each rank. Left out otherwise."""

    NO_EVIDENCE = hashlib.sha256(b"").hexdigest()

    def __post_init__(self) -> None:
        check(JOB_ID, self.job_id, "job id")
        for name in ("manifest_sha256", "recipient_sha256", "evidence_sha256"):
            check(SHA256_HEX, getattr(self, name), name)
        if self.egress and not EGRESS.fits(self.egress):
            raise MalformedError(Reason.LEAF, "bad egress in an entry", expected=EGRESS.words)
        for digest in self.data:
            check(SHA256_HEX, digest, "digest of a data set")
        if self.delegate_sha256:
            check(SHA256_HEX, self.delegate_sha256, "delegate_sha256")
        if self.ranks:
            self._check_ranks()
        check(KEY_ID, self.key_id, "key id")
        within(self.epoch, "epoch")
        within(self.time, "time")
        within(self.slots, "number of slots", 0, MAX_SLOTS)
        if self.type != LEAF_TYPE or self.recipient not in ("owner", "worker"):
            raise MalformedError(
                Reason.LEAF,
                "not a release entry",
                expected=f"type {LEAF_TYPE}, recipient owner or worker",
                actual=ascii(f"type {self.type[:40]}, recipient {self.recipient[:40]}"),
            )
        if (self.recipient == "owner") != (self.evidence_sha256 == ReleaseEntry.NO_EVIDENCE):
            raise MalformedError(
                Reason.LEAF,
                "the entry's evidence does not fit its recipient",
                expected="no evidence for an owner, evidence for a worker",
                actual=f"{self.recipient} with evidence digest {self.evidence_sha256[:16]}…",
            )

    def _check_ranks(self) -> None:
        for digest in self.ranks:
            check(SHA256_HEX, digest, "digest of a rank's key")
        # A coordinator could let one machine count as several.
        if not 2 <= len(set(self.ranks)) == len(self.ranks) <= MAX_NODES:
            raise MalformedError(Reason.LEAF, "bad ranks in an entry", expected=f"2…{MAX_NODES} different keys")
        # It could have the key of an attempt released to a machine that is not in it.
        if self.recipient_sha256 not in self.ranks:
            raise MalformedError(Reason.LEAF, "the entry's recipient is none of its ranks")

    @property
    def run(self) -> str:
        """What a grant counts as one run of the job: the worker's key, or the keys of all ranks together."""
        return job_ranks.attempt_digest(self.ranks) if self.ranks else self.recipient_sha256

    def to_bytes(self) -> bytes:
        """RFC 8785 JSON. Written by hand because this is on the release path. No value needs escaping."""
        data = '"data":["' + '","'.join(self.data) + '"],' if self.data else ""
        data += f'"delegate_sha256":"{self.delegate_sha256}",' if self.delegate_sha256 else ""
        egress = '"egress":["' + '","'.join(self.egress) + '"],' if self.egress else ""
        ranks = '"ranks":["' + '","'.join(self.ranks) + '"],' if self.ranks else ""
        slots = f'"slots":{self.slots},' if self.slots else ""
        return (
            f'{{{data}"development":{"true" if self.development else "false"},{egress}"epoch":{self.epoch},'
            f'"evidence_sha256":"{self.evidence_sha256}","job_id":"{self.job_id}",'
            f'"key_id":"{self.key_id}","manifest_sha256":"{self.manifest_sha256}",{ranks}'
            f'"recipient":"{self.recipient}",'
            f'"recipient_sha256":"{self.recipient_sha256}",{slots}'
            f'"time":{self.time},"type":"{self.type}"}}'  # for programs
        ).encode()

    def hash(self) -> bytes:
        """RFC 6962 §2.1 leaf hash: SHA-256(0x00 ‖ bytes)."""
        return hashlib.sha256(b"\x00" + self.to_bytes()).digest()

    @staticmethod
    def parse(data: bytes) -> ReleaseEntry:
        """Accepts exactly the bytes that :meth:`to_bytes` writes. Raises :class:`MalformedError`."""
        if match := _LEAF.fullmatch(data):
            development, epoch, evidence, job, key, manifest, recipient, recipient_key, time = map(
                bytes.decode, match.groups()
            )
            return ReleaseEntry(
                job, manifest, recipient_key, evidence, key, int(epoch), int(time), recipient, development == "true"
            )
        # It has optional members, or is not in canonical form.
        fields = Fields(loads(data, "leaf", max_bytes=8192, max_depth=2), "leaf")
        leaf = ReleaseEntry(
            development=fields.boolean("development"),
            job_id=fields.text("job_id"),
            manifest_sha256=fields.text("manifest_sha256"),
            recipient_sha256=fields.text("recipient_sha256"),
            evidence_sha256=fields.text("evidence_sha256"),
            key_id=fields.text("key_id"),
            epoch=fields.integer("epoch"),
            time=fields.integer("time"),
            recipient=fields.text("recipient"),
            type=fields.text("type"),
            delegate_sha256=fields.text("delegate_sha256") if "delegate_sha256" in fields else "",
            egress=EGRESS.read(fields, "egress") if "egress" in fields else (),
            data=fields.texts("data", max_items=MAX_DATA_SETS) if "data" in fields else (),
            ranks=fields.texts("ranks", max_items=MAX_NODES) if "ranks" in fields else (),
            slots=fields.integer("slots") if "slots" in fields else 0,
        )
        fields.done()
        if leaf.to_bytes() != data:
            raise MalformedError(Reason.LEAF, "entry is not canonical", expected="RFC 8785 JSON", actual="other JSON")
        return leaf


def share_info(leaf_hash: bytes, custodian_id: str, recipient_public: bytes) -> bytes:
    """HPKE ``info`` of a share: H("keyquorum/v1/share", leaf hash, custodian id, encoded recipient public key)."""
    return H("keyquorum/v1/share", leaf_hash, custodian_id.encode(), recipient_public)


def answer_message(
    subject: bytes, leaf_hash: bytes, custodian_id: str, key_id: str, epoch: int, window: int, sealed: bytes
) -> bytes:
    """The bytes that an answer key signs. ``subject`` is the SHA-256 of the manifest payload, ``window`` a number."""
    return _message(subject, leaf_hash, custodian_id, key_id, epoch, window, hashlib.sha256(sealed).digest())


def _message(
    subject: bytes, leaf_hash: bytes, custodian_id: str, key_id: str, epoch: int, window: int, sealed_sha256: bytes
) -> bytes:
    return transcript(
        "keyquorum/v1/answer",
        subject,
        leaf_hash,
        custodian_id.encode(),
        key_id.encode(),
        u64be(epoch),
        u64be(window),
        sealed_sha256,
    )


def window_of(now: int) -> int:
    """The number of the window that contains ``now`` (unix seconds)."""
    return now // WINDOW_SECONDS


def make_nonce(boot_secret: bytes, window: int) -> bytes:
    """The custodian's 32-byte nonce for a window: HMAC-SHA-256 under a secret that is replaced at each start."""
    return hmac.digest(boot_secret, transcript("keyquorum/v1/nonce", u64be(window)), "sha256")


def challenge(nonces: Mapping[str, bytes]) -> bytes:
    """The challenge for evidence, 32 bytes: H("keyquorum/v1/challenge", id₁, nonce₁, …), sorted by custodian id. Raises
    :class:`MalformedError`."""
    if not nonces or any(len(nonce) != 32 for nonce in nonces.values()):
        raise MalformedError(Reason.MALFORMED, "bad nonces for a challenge", expected="one or more of 32 bytes each")
    parts = [part for name in sorted(nonces) for part in (name.encode(), nonces[name])]
    return H("keyquorum/v1/challenge", *parts)


@dataclass(frozen=True, slots=True)
class WindowStatement(JsonRecord, SignedRecord):
    """A custodian's statement for one 30-second window. ``nonce`` and ``answer_key`` (an Ed25519 public key) are
    lower-case hex of 32 bytes. ``not_before`` = 30·``window`` and ``not_after`` = ``not_before`` + 60, in unix seconds.

    Raises :class:`MalformedError` for invalid values.
    """

    NAME: ClassVar[str] = "window"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (WINDOW_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = 16384

    cluster: Cluster
    custodian: CustodianId
    window: Count
    nonce: Annotated[str, text("[0-9a-f]{64}")]
    answer_key: Annotated[str, text("[0-9a-f]{64}")]
    not_before: Time
    not_after: Time

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        if self.not_before != self.window * WINDOW_SECONDS or self.not_after != self.not_before + WINDOW_LIFETIME:
            raise MalformedError(
                Reason.MALFORMED,
                "the times of a window do not fit its number",
                expected=f"{self.window * WINDOW_SECONDS}…{self.window * WINDOW_SECONDS + WINDOW_LIFETIME}",
                actual=between(self.not_before, self.not_after),
            )
        ed25519_public(bytes.fromhex(self.answer_key))

    @property
    def nonce_bytes(self) -> bytes:
        return bytes.fromhex(self.nonce)


def make_window(cluster: str, custodian: str, window: int, boot_secret: bytes, answer_key: bytes) -> WindowStatement:
    """The statement for window number ``window``; ``answer_key`` is the 32-byte Ed25519 public key."""
    start = window * WINDOW_SECONDS
    nonce = make_nonce(boot_secret, window).hex()
    return WindowStatement(cluster, custodian, window, nonce, answer_key.hex(), start, start + WINDOW_LIFETIME)


RECEIPT_SKEW: Final = 150
"""Seconds. A custodian accepts a leaf within 120 s of its own clock, and its window may be off by another 30 s."""


@lru_cache(maxsize=256)  # all answers of 30 seconds come with the same statement
def _signed_window(envelope: bytes, identity: PublicIdentity, what: str) -> WindowStatement:
    return WindowStatement.verify(envelope, identity, what)


def open_window(
    envelope: bytes, identity: PublicIdentity, *, custodian: str, cluster: str, now: int, skew: int = 30
) -> WindowStatement:
    """Verifies a current window statement of ``custodian``. For a stored receipt, ``now`` is the time of its leaf.

    Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``; ``UNKNOWN_CUSTODIAN`` (a statement of
    another custodian or cluster); ``STALE`` (``now`` outside ``not_before`` - skew … ``not_after`` + skew).
    """
    what = f"the window of {custodian}"
    window = _signed_window(envelope, identity, what)
    if (window.custodian, window.cluster) != (custodian, cluster):
        raise RefusedError(
            Reason.UNKNOWN_CUSTODIAN,
            "the window statement is from another custodian or cluster",
            expected=f"{custodian} in {cluster}",
            actual=f"{window.custodian} in {window.cluster}",
        )
    require_current(window, now, skew)
    return window


def require_current(window: WindowStatement, now: int, skew: int = 30) -> None:
    """Raises :class:`RefusedError` (``STALE``) unless the window counts at ``now``."""
    what = f"the window of {window.custodian}"
    if not window.not_before - skew <= now < window.not_after + skew:
        ahead = window.not_before + WINDOW_SECONDS // 2 - now
        raise RefusedError(
            Reason.STALE,
            f"{what} is not current: its clock is about {compared(ahead)} this machine's",
            expected=f"a time {between(window.not_before - skew, window.not_after + skew)}",
            actual=moment(now),
            next_step="Correct the clock that is wrong. If both are right, the coordinator sent an old window.",
            details={AHEAD: str(ahead)},
        )


@dataclass(frozen=True, slots=True)
class Receipt:
    """An answer without its ciphertext, kept as proof that the custodian released. ``sealed_sha256`` has 32 bytes."""

    custodian: str
    key_id: str
    epoch: int
    window: int
    sealed_sha256: bytes
    signature: bytes
    identity_signature: bytes = b""


@dataclass(frozen=True, slots=True)
class CustodianAnswer:
    """A custodian's share, ``sealed`` to the recipient, and the 64-byte Ed25519 ``signature`` by its answer key."""

    custodian: str
    key_id: str
    epoch: int
    window: int
    sealed: bytes
    signature: bytes
    identity_signature: bytes = b""
    """Only for a job's worker (:func:`sign_receipts`)."""

    def receipt(self) -> Receipt:
        named = self.custodian, self.key_id, self.epoch, self.window
        return Receipt(*named, hashlib.sha256(self.sealed).digest(), self.signature, self.identity_signature)


def sign_answer(
    answer_private: Ed25519PrivateKey,
    subject: bytes,
    leaf_hash: bytes,
    custodian_id: str,
    key_id: str,
    epoch: int,
    window: int,
    sealed: bytes,
) -> CustodianAnswer:
    """Signs an answer with the answer key of window number ``window``."""
    message = answer_message(subject, leaf_hash, custodian_id, key_id, epoch, window, sealed)
    return CustodianAnswer(custodian_id, key_id, epoch, window, sealed, answer_private.sign(message))


def receipt_digest(receipt: Receipt, subject: bytes, leaf_hash: bytes) -> bytes:
    """The SHA-256 of the bytes that the answer key has signed."""
    named = receipt.custodian, receipt.key_id, receipt.epoch, receipt.window
    return hashlib.sha256(_message(subject, leaf_hash, *named, receipt.sealed_sha256)).digest()


def receipts_message(digests: bytes) -> bytes:
    """The bytes that a custodian's identity signs for the receipts with these joined digests."""
    return transcript("keyquorum/v1/receipts", digests)


def sign_receipts(answers: Sequence[tuple[CustodianAnswer, bytes, bytes]], identity: Identity) -> list[CustodianAnswer]:
    """Adds the identity's signatures to answers, each given with its subject and leaf hash.

    An ML-DSA signature takes longer than all the rest of a release. So answers that are ready together share one."""
    signed = []
    for first in range(0, len(answers), _MOST_RECEIPTS):
        together = answers[first : first + _MOST_RECEIPTS]
        digests = b"".join(receipt_digest(answer.receipt(), *about) for answer, *about in together)
        shared = b"".join(identity.sign_pair(receipts_message(digests))) + digests
        signed += [replace(answer, identity_signature=shared) for answer, _, _ in together]
    return signed


def verify_identity_signature(receipt: Receipt, identity: PublicIdentity, subject: bytes, leaf_hash: bytes) -> None:
    """Raises :class:`RefusedError` (``SIGNATURE_MISSING``, ``SIGNATURE``)."""
    name, given = receipt.custodian, receipt.identity_signature[:MAX_IDENTITY_SIGNATURE]
    if not given:
        raise RefusedError(Reason.SIGNATURE_MISSING, f"the receipt of {name} has no post-quantum signature")
    digests = given[_PAIR:]
    # A forger could bring the identity's signatures for another release.
    if receipt_digest(receipt, subject, leaf_hash) not in (digests[at : at + 32] for at in range(0, len(digests), 32)):
        raise RefusedError(Reason.SIGNATURE, f"the identity of {name} has signed other receipts")
    identity.verify(receipts_message(digests), given[:64], given[64:_PAIR])


def window_in_words(number: int) -> str:
    """Names a window by its beginning, for messages."""
    return f"the window that began at {moment(number * WINDOW_SECONDS)}"


def verify_answer(
    answer: CustodianAnswer, window: WindowStatement, subject: bytes, leaf_hash: bytes, *, key_id: str, epoch: int
) -> None:
    """Checks that ``answer`` is from the custodian of ``window``, which is verified, and for this leaf, key and epoch.

    Raises :class:`RefusedError`: ``UNKNOWN_CUSTODIAN``, ``STALE`` (another window), ``UNKNOWN_KEY``, ``EPOCH``,
    ``SIGNATURE``.
    """
    verify_receipt(answer.receipt(), window, subject, leaf_hash, key_id=key_id, epoch=epoch)


def verify_receipt(
    receipt: Receipt, window: WindowStatement, subject: bytes, leaf_hash: bytes, *, key_id: str, epoch: int
) -> None:
    """Does the checks of :func:`verify_answer` for the receipt of an answer."""
    for reason, what, expected, actual in (
        (Reason.UNKNOWN_CUSTODIAN, "custodian", window.custodian, receipt.custodian),
        (Reason.STALE, "window", window.window, receipt.window),
        (Reason.UNKNOWN_KEY, "key", key_id, receipt.key_id),
        (Reason.EPOCH, "epoch", epoch, receipt.epoch),
    ):
        if expected != actual:
            wanted, got = str(expected), ascii(actual)[:80]
            if reason is Reason.STALE:
                wanted, got = window_in_words(window.window), window_in_words(receipt.window)
            raise RefusedError(reason, f"{window.custodian} answered for another {what}", expected=wanted, actual=got)
    message = _message(subject, leaf_hash, window.custodian, key_id, epoch, window.window, receipt.sealed_sha256)
    try:
        ed25519_public(bytes.fromhex(window.answer_key)).verify(receipt.signature, message)
    except InvalidSignature:
        raise RefusedError(
            Reason.SIGNATURE,
            f"the answer of {window.custodian} is not signed by its answer key",
            expected=f"an Ed25519 signature by {window.answer_key[:16]}… over this job, entry and ciphertext",
            actual="a signature by another key, or over other bytes",
            details={"custodian": window.custodian},
        ) from None


@dataclass(frozen=True, slots=True)
class LeaseTerms:
    """How long a worker may hold a key, from the key's policy. ``seconds`` count from before the worker asked for the
    challenge that its evidence answers. Before its evidence is ``reattest_seconds`` old, the worker must attest again.

    Raises :class:`MalformedError` for terms that no key policy allows.
    """

    seconds: int
    reattest_seconds: int

    def __post_init__(self) -> None:
        if self.seconds or self.reattest_seconds:
            within(self.seconds, "lease of a share", MIN_LEASE, MAX_LEASE)
            within(self.reattest_seconds, "reattest_seconds of a share", 1, self.seconds)

    def words(self) -> str:
        """The terms as text for messages."""
        if not self.seconds:
            return "no lease"
        return f"a lease of {duration(self.seconds)} with evidence every {duration(self.reattest_seconds)}"


NO_LEASE: Final = LeaseTerms(0, 0)
"""The terms of an owner's share: the owner may keep the key."""
_TERMS: Final = struct.Struct(">II")


@dataclass(frozen=True, slots=True)
class ReleaseShare:
    """The content of a sealed share: contributions by seed index, and the lease terms."""

    contributions: dict[int, bytes] = field(repr=False)
    lease: LeaseTerms
    parts: bytes = field(default=b"", repr=False)
    """The rest, in a release with data sets (:mod:`keyquorum_core.datasets.parts`)."""


def encode_share(contributions: Mapping[int, bytes], lease: LeaseTerms) -> bytes:
    """The plaintext of a sealed share: u32be lease seconds ‖ u32be reattest seconds ‖ contributions."""
    return _TERMS.pack(lease.seconds, lease.reattest_seconds) + encode_contributions(contributions)


def decode_share(plaintext: bytes, expected_indices: tuple[int, ...]) -> ReleaseShare:
    """Reads the bytes of :func:`encode_share`, which must contain exactly ``expected_indices`` (ascending). Raises
    :class:`MalformedError`."""
    if len(plaintext) < _TERMS.size:
        raise MalformedError(
            Reason.MALFORMED,
            "share without lease terms",
            expected=f"{_TERMS.size} bytes or more",
            actual=len(plaintext),
        )
    terms = LeaseTerms(*_TERMS.unpack_from(plaintext))
    return ReleaseShare(decode_contributions(plaintext[_TERMS.size :], expected_indices), terms)


def open_share(
    answer: CustodianAnswer, recipient: RecipientKey, leaf_hash: bytes, quorum: Quorum, *, with_parts: bool = False
) -> ReleaseShare:
    """Opens a verified answer. Raises :class:`RefusedError` (``UNSEAL``, ``UNKNOWN_CUSTODIAN``), and
    :class:`MalformedError` unless it contains exactly this custodian's contributions and valid terms."""
    if answer.custodian not in quorum.ids:
        raise RefusedError(
            Reason.UNKNOWN_CUSTODIAN,
            "the answer is from a custodian outside the committee",
            expected=", ".join(quorum.ids),
            actual=ascii(answer.custodian[:64]),
        )
    plaintext = recipient.open(answer.sealed, share_info(leaf_hash, answer.custodian, recipient.public))
    indices = quorum.indices_of(answer.custodian)
    if not with_parts:
        return decode_share(plaintext, indices)
    end = _TERMS.size + (4 + CONTRIBUTION_SIZE) * len(indices)
    return replace(decode_share(plaintext[:end], indices), parts=plaintext[end:])
