"""The messages and computations of *generate* and *rotate*, in which custodians make an epoch together.

1. Operators, or the key's policy, order it with a :class:`~keyquorum_core.ceremony.plan.CeremonyPlan`.
2. *propose*: each custodian makes an HPKE key for this ceremony and signs it (:mod:`keyquorum_core.ceremony.parts`).
3. *share*: each custodian draws a 32-byte part for every seed that it holds (:func:`new_parts`). It seals the parts to
   the co-holders of these seeds that take part, and signs a :class:`PartsHeader` about them.
4. *deliver*: each custodian derives its seeds from the parts of all who take part, and in a rotation also from the
   seeds of the previous epoch (:func:`derive_seeds`). It signs :class:`Commitments` to the seeds and to the headers
   that it used.
5. *confirm*: each custodian checks that all holders of a seed committed to the same value
   (:mod:`keyquorum_core.ceremony.checks`) and signs the :class:`EpochCertificate`. All sign the same bytes, which name
   the absent custodians.

If the roster has a cluster id, a rotation's seeds also depend on the headers (:func:`headers_digest`). The statements
of steps 2 to 4 are then signed only after a failure.

Payloads are RFC 8785 JSON, and any other form is refused, so that equal values have equal bytes. Commitments are hashes
of 256-bit secrets and may be public. Parts and seeds are secret and never appear in messages or errors.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final, Protocol, cast, runtime_checkable

from keyquorum_core.ceremony.plan import MAX_PLAN, CeremonyPlan
from keyquorum_core.ceremony.statements import CeremonyStatement, Digests
from keyquorum_core.derivation import hkdf_sha256
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.record_fields import (
    FieldKind,
    hexes,
    sequence,
    string,
    take_members,
    when_read,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.encoding.transcript import H, H_each, transcript, u64be
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.quorum import MAX_CUSTODIANS, MAX_SEEDS_EACH, Quorum

PARTS_TYPE: Final = "application/vnd.keyquorum.ceremony-parts.v2+json"
COMMITMENTS_TYPE: Final = "application/vnd.keyquorum.ceremony-commitments.v1+json"
CERTIFICATE_TYPE: Final = "application/vnd.keyquorum.epoch-certificate.v1+json"

PART_SIZE: Final = 32
SEED_SIZE: Final = 32
MAX_CERTIFICATE: Final = 32 << 20
"""The largest envelope of an epoch certificate, in bytes."""
_DIGEST_SIZE = 32
_BLOCK = 64  # of SHA-256
_MAX_CERTIFICATE = 1 << 24  # about 64 characters for each seed: enough for 200 000 seeds
_MAX_SEEDS = 1 << 18

Rng = Callable[[int], bytes]


# Values


@runtime_checkable
class RetainedSeed(Protocol):
    """A seed that is stored in a hardware module. It never leaves the module, which computes with it."""

    def sha256(self, before: bytes, after: bytes) -> bytes:
        """SHA-256(before ‖ seed ‖ after), 32 bytes. Raises :class:`UnavailableError` if the module cannot compute
        it."""

    def is_committed(self, before: bytes, commitment: bytes) -> bool:
        """Whether ``commitment`` is SHA-256(before ‖ seed)."""


Seed = bytes | RetainedSeed


def new_parts(quorum: Quorum, me: str, rng: Rng = secrets.token_bytes) -> dict[int, bytes]:
    """New random 32-byte parts, by index, for the seeds that this custodian (``me``) holds. Secret."""
    return {index: rng(PART_SIZE) for index in quorum.indices_of(me)}


def headers_digest(headers: Mapping[str, str]) -> bytes:
    """H("keyquorum/v1/headers", the 32-byte digest of each participant's header, in order of custodian id)."""
    return H("keyquorum/v1/headers", *(bytes.fromhex(headers[name]) for name in sorted(headers)))


def _info(rotated: bool, bound: bytes) -> tuple[str, tuple[bytes, ...]]:
    """The label of a seed's ``info``, and the values between the ceremony id and the index."""
    if bound:
        return "keyquorum/v1/bound-seed", (bound,)
    return "keyquorum/v1/rotated-seed" if rotated else "keyquorum/v1/seed", ()


def seed(
    ceremony_id: str, index: int, parts: Mapping[str, bytes], before: bytes | None = None, bound: bytes = b""
) -> bytes:
    """Derives a seed from the parts of its holders that take part: HKDF-SHA-256 without salt, 32 bytes.

    The input is the parts in order of custodian id, and ``info`` is H("keyquorum/v1/seed", ceremony id, u64be(index)).
    In a rotation, the seed of the previous epoch (``before``) precedes the parts, and the label is
    "keyquorum/v1/rotated-seed". One honest part, or a previous seed that is still secret, makes the result
    unpredictable. ``bound`` is the :func:`headers_digest`, if the seed depends on it. It precedes the index, and the
    label is "keyquorum/v1/bound-seed".
    """
    if len(parts) < 1 or any(len(part) != PART_SIZE for part in parts.values()):
        raise MalformedError(Reason.CEREMONY, "bad seed parts", expected=f"{PART_SIZE} bytes from each holder")
    if before is not None and len(before) != SEED_SIZE:
        raise MalformedError(Reason.CEREMONY, "bad seed size", expected=SEED_SIZE, actual=len(before))
    label, more = _info(before is not None, bound)
    ikm = (before or b"") + b"".join(parts[name] for name in sorted(parts))
    return hkdf_sha256(ikm, salt=b"", info=H(label, _id_bytes(ceremony_id), *more, _u64(index)), length=SEED_SIZE)


def commitment(ceremony_id: str, index: int, seed: bytes) -> bytes:
    """H("keyquorum/v1/commitment", ceremony id, u64be(index), seed): 32 bytes, public."""
    if len(seed) != SEED_SIZE:
        raise MalformedError(Reason.CEREMONY, "bad seed size", expected=SEED_SIZE, actual=len(seed))
    return H("keyquorum/v1/commitment", _id_bytes(ceremony_id), _u64(index), seed)


def before_seed(ceremony_id: str, index: int) -> bytes:
    """The bytes that a commitment hashes before the seed."""
    return transcript("keyquorum/v1/commitment", _id_bytes(ceremony_id), _u64(index)) + u64be(SEED_SIZE)


def commitments_to(ceremony_id: str, seeds: Mapping[int, bytes]) -> dict[int, bytes]:
    """The :func:`commitment` to each of many seeds, by index."""
    for index, value in seeds.items():
        if len(value) != SEED_SIZE:
            raise MalformedError(Reason.CEREMONY, "bad seed size", expected=SEED_SIZE, actual=len(value))
        _u64(index)
    rest = ((index.to_bytes(8, "big"), value) for index, value in seeds.items())
    return dict(zip(seeds, H_each("keyquorum/v1/commitment", _id_bytes(ceremony_id), rest), strict=True))


def derive_seeds(
    quorum: Quorum,
    ceremony_id: str,
    me: str,
    parts: Mapping[str, Mapping[int, bytes]],
    present: Collection[str] | None = None,
    before: Mapping[int, Seed] | None = None,
    bound: bytes = b"",
) -> dict[int, bytes]:
    """Derives all seeds that this custodian (``me``) holds. ``parts`` has the parts that each custodian, this one
    included, gave to it: custodian id → index → part. The result is secret.

    ``present`` are the custodians that take part, by default all. ``before`` are this custodian's seeds of the previous
    epoch, in a rotation. ``bound`` is as for :func:`seed`. Raises :class:`RefusedError` with ``CEREMONY`` that names a
    custodian whose parts are missing, surplus or of the wrong size.
    """
    mine = set(quorum.indices_of(me))
    taking_part = set(quorum.ids if present is None else present)
    for name in parts:
        quorum.indices_of(name)
    for name in quorum.ids:
        expected = mine.intersection(quorum.indices_of(name)) if name in taking_part else set()
        check_indices("parts", name, parts.get(name, {}), expected)
        if any(len(part) != PART_SIZE for part in parts.get(name, {}).values()):
            raise refused("part of the wrong size", [name], expected=f"{PART_SIZE} bytes")
    if before is not None:
        check_indices("seeds of the previous epoch", me, before, mine)
        if any(isinstance(value, bytes) and len(value) != SEED_SIZE for value in before.values()):
            raise MalformedError(Reason.CEREMONY, "bad seed size", expected=SEED_SIZE)
    return _derive(ceremony_id, sorted(mine), [parts.get(name, {}) for name in quorum.ids], before, bound)


def _derive(
    ceremony_id: str,
    indices: list[int],
    parts: list[Mapping[int, bytes]],
    before: Mapping[int, Seed] | None,
    bound: bytes,
) -> dict[int, bytes]:
    """Does the same as :func:`seed` for many seeds at once. ``parts`` are in order of custodian id."""
    kept = {index: value for index, value in (before or {}).items() if not isinstance(value, bytes)}
    inputs = {index: bytearray() for index in indices}
    for index, value in (before or {}).items():
        inputs[index] += value if isinstance(value, bytes) else bytes(SEED_SIZE)
    for given in parts:
        for index, part in given.items():
            inputs[index] += part
    shortest = PART_SIZE + (SEED_SIZE if before is not None else 0)
    if any(len(value) < shortest for value in inputs.values()):
        raise MalformedError(Reason.CEREMONY, "bad seed parts", expected=f"{PART_SIZE} bytes from each holder")
    label, more = _info(before is not None, bound)
    infos = H_each(label, _id_bytes(ceremony_id), ((*more, _u64(index)) for index in indices))
    return {
        index: _from_retained(kept[index], bytes(inputs[index][SEED_SIZE:]), info)
        if index in kept
        else hkdf_sha256(bytes(inputs[index]), salt=b"", info=info, length=SEED_SIZE)
        for index, info in zip(indices, infos, strict=True)
    }


def _from_retained(before: RetainedSeed, parts: bytes, info: bytes) -> bytes:
    """HKDF-SHA-256 without salt over a seed in a hardware module. Only the inner hash of HKDF-Extract's HMAC under the
    zero key contains the seed, so the module computes only that (RFC 5869 §2.2, RFC 2104 §2)."""
    inner = before.sha256(b"\x36" * _BLOCK, parts)
    extracted = hashlib.sha256(b"\x5c" * _BLOCK + inner).digest()
    return hmac.digest(extracted, info + b"\x01", "sha256")


def _id_bytes(ceremony_id: str) -> bytes:
    if not re.fullmatch(r"[0-9a-f]{32}", ceremony_id):
        raise MalformedError(Reason.CEREMONY, "bad ceremony id", expected="32 lower-case hex digits")
    return bytes.fromhex(ceremony_id)


def _u64(index: int) -> bytes:
    if not 0 <= index < 1 << 63:
        raise MalformedError(Reason.CEREMONY, "bad seed index", expected="0…2⁶³-1", actual=index)
    return u64be(index)


def check_indices(what: str, name: str, given: Mapping[int, object], expected: set[int]) -> None:
    """Raises :class:`RefusedError` unless the indices in ``given`` are exactly ``expected``."""
    if set(given) == expected:
        return
    missing, extra = sorted(expected - set(given)), sorted(set(given) - expected)
    said = [
        f"{word} {', '.join(map(str, items[:10]))}" for word, items in (("lacks", missing), ("adds", extra)) if items
    ]
    raise refused(
        f"{what} of {name} are for the wrong seeds",
        [name],
        expected=f"{len(expected)} seeds",
        actual="; ".join(said),
        index=(missing + extra)[0],
    )


def refused(
    message: str,
    custodians: Collection[str],
    *,
    expected: object = None,
    actual: object = None,
    index: int | None = None,
) -> RefusedError:
    """The error for a failed check of a ceremony. It names the custodians concerned."""
    details = {"custodians": ",".join(custodians)}
    if index is not None:
        details["index"] = str(index)
    named = message if all(name in message for name in custodians) else f"{message}: {', '.join(custodians)}"
    return RefusedError(Reason.CEREMONY, named, expected=expected, actual=actual, details=details)


def require_same(message: str, custodian: str, *, expected: object, actual: object) -> None:
    """Raises the error of :func:`refused` if a custodian's statement has another value than it must."""
    if expected != actual:
        raise refused(message, [custodian], expected=expected, actual=actual)


# Signed payloads


@dataclass(frozen=True, slots=True)
class PartsHeader(CeremonyStatement):
    """A custodian's statement about the parts that it sealed. ``keys`` has the digest of the ceremony key of each
    custodian that takes part, ``recipients`` the SHA-256 of the blob for each co-holder among them."""

    NAME: ClassVar[str] = "parts header"
    MAX_BYTES: ClassVar[int] = MAX_PLAN

    keys: Digests
    recipients: Digests


def _read_commitments(payload: Fields, name: str) -> dict[int, bytes]:
    """Reads an ascending list of ``[index, hex]``. All digests are read in one call, since there may be ten
    thousand."""
    pairs = payload.list(name, max_items=MAX_SEEDS_EACH)
    if not all(isinstance(pair, list) and len(pair) == 2 and type(pair[0]) is int for pair in pairs):
        raise MalformedError(Reason.MALFORMED, "commitments: bad entry", expected="[index, hex]")
    rows = cast(list[tuple[int, object]], pairs)
    last = -1
    for index, _ in rows:
        if index <= last:
            raise MalformedError(
                Reason.MALFORMED,
                "commitments: an index is repeated or out of order",
                expected=f"more than {last}",
                actual=index,
            )
        last = index
    values = Fields({"commitment": [value for _, value in rows]}, "commitments")
    digests = values.hexes("commitment", _DIGEST_SIZE, max_items=MAX_SEEDS_EACH)
    return {index: digest for (index, _), digest in zip(rows, digests, strict=True)}


_COMMITMENTS = FieldKind(
    "commitments by index",
    lambda value: isinstance(value, Mapping),
    _read_commitments,
    lambda value: [[index, value[index].hex()] for index in sorted(value)],
)


@dataclass(frozen=True, slots=True)
class Commitments(CeremonyStatement):
    """A custodian's commitments to its seeds: for each seed, by index, the 32-byte :func:`commitment`.

    The payload has them as an ascending list of ``[index, hex]``, so that a repeated index is visible and refused.
    ``headers`` has, by custodian, the digest of the parts header that was used. It reveals a custodian that signed two
    headers, and a coordinator that told only some custodians that others were absent.
    """

    NAME: ClassVar[str] = "commitments"
    MAX_BYTES: ClassVar[int] = 1 << 20

    commitments: Annotated[Mapping[int, bytes], _COMMITMENTS]
    headers: Digests

    @classmethod
    def to_seeds(
        cls, plan: CeremonyPlan, custodian: str, seeds: Mapping[int, bytes], headers: Mapping[str, str]
    ) -> Commitments:
        """Commits to these seeds, which were derived from the parts under ``headers``."""
        return cls(plan.digest, custodian, commitments_to(plan.ceremony_id, seeds), dict(headers))


_PLAN = FieldKind(
    "a ceremony plan",
    lambda value: isinstance(value, CeremonyPlan),
    lambda members, name: CeremonyPlan.parse(jcs.dumps(members.object(name).rest())),  # parse() has a cache
    write_members,
)


@dataclass(frozen=True, slots=True)
class EpochCertificate:
    """The certificate of an epoch: the plan, the commitments to all seeds in order of index, and the absent custodians
    of the committee (sorted). Absent custodians did not sign, and hold no seeds of the epoch until they are
    repaired."""

    plan: Annotated[CeremonyPlan, _PLAN]
    commitments: Annotated[tuple[bytes, ...], hexes(_DIGEST_SIZE, _MAX_SEEDS)] = field(repr=False)
    absent: Annotated[tuple[str, ...], when_read(sequence(string(32), MAX_CUSTODIANS))] = ()
    _payload: bytes = field(default=b"", init=False, repr=False, compare=False)

    @property
    def signers(self) -> tuple[str, ...]:
        """The custodians that must sign: all except the absent ones."""
        return tuple(name for name in self.plan.quorum.ids if name not in self.absent)

    def to_payload(self) -> bytes:
        """RFC 8785 JSON of type ``CERTIFICATE_TYPE``. All custodians sign the same bytes."""
        if not self._payload:  # cached, because it can have several megabytes
            written = jcs.dumps({**write_members(self), "plan_digest": self.plan.digest})
            object.__setattr__(self, "_payload", written)
        return self._payload

    @property
    def digest(self) -> str:
        """SHA-256 of the payload in hex. The ledger records it."""
        return hashlib.sha256(self.to_payload()).hexdigest()

    @classmethod
    def parse(cls, payload: bytes) -> EpochCertificate:
        """Reads a verified payload. Raises :class:`MalformedError`, also if digest or count do not fit the plan."""
        fields = canonical(payload, "epoch certificate", _MAX_CERTIFICATE)
        made = take_members(cls, fields)
        plan_digest = fields.hex("plan_digest", _DIGEST_SIZE).hex()
        fields.done()
        plan, commitments, absent = made.plan, made.commitments, made.absent
        if plan_digest != plan.digest:
            raise MalformedError(
                Reason.CEREMONY, "the certificate names another plan", expected=plan.digest, actual=plan_digest
            )
        if len(commitments) != plan.quorum.seed_count:
            raise MalformedError(
                Reason.CEREMONY,
                "the certificate has the wrong number of commitments",
                expected=plan.quorum.seed_count,
                actual=len(commitments),
            )
        if list(absent) != sorted(set(absent) & set(plan.quorum.ids)):
            raise MalformedError(
                Reason.CEREMONY,
                "the certificate's absent custodians are not sorted, not unique, or not of the committee",
            )
        object.__setattr__(made, "_payload", payload)
        return made
