"""The keys and sealed parts that custodians send each other in *generate* and *rotate*.

Each custodian makes an HPKE key for one ceremony and signs a :class:`CeremonyKey` about it. Co-holders seal their parts
to that key, and the custodian erases it after it has opened them. So an attacker who steals a custodian's keys later
cannot open what a coordinator recorded. Absent custodians receive nothing.

A blob is sealed to the co-holder's ceremony key. It contains u32be index ‖ 32-byte part for every seed that the two
share, in order of index. ``info`` = H("keyquorum/v1/parts", ceremony id (16 bytes), from, to, encoded ceremony key).
The sender's header names the SHA-256 of each blob. docs/adr/0006-custodian-keystore.md says why there is one blob for
each pair.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import ClassVar, Final

from keyquorum_core import derivation
from keyquorum_core.ceremony.make import PartsHeader, refused
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.statements import CeremonyStatement, PublicKey
from keyquorum_core.crypto.hpke import MAX_PUBLIC, RecipientKey, check_public, seal, suite_of
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.quorum import Quorum

CEREMONY_KEY_TYPE: Final = "application/vnd.keyquorum.ceremony-key.v1+json"


@dataclass(frozen=True, slots=True)
class CeremonyKey(CeremonyStatement):
    """``custodian`` takes part in the ceremony of the plan. Parts are sealed to its key ``hpke``."""

    NAME: ClassVar[str] = "ceremony key"
    MAX_BYTES: ClassVar[int] = 2 * MAX_PUBLIC

    hpke: PublicKey


@dataclass(frozen=True, slots=True)
class SealedPart:
    """A sealed blob that one custodian sends to another. The coordinator passes it on and cannot open it."""

    sender: str
    to: str
    sealed: bytes = field(repr=False)


def check_keys(plan: CeremonyPlan, keys: Mapping[str, CeremonyKey]) -> None:
    """Checks that each key is from the custodian it is listed under, for this plan, of the plan's suite, and unique.

    Raises :class:`RefusedError` (``CEREMONY``) that names the custodian at fault.
    """
    seen: dict[bytes, str] = {}
    for name, key in sorted(keys.items()):
        # A custodian could receive the parts that are meant for another one.
        _require(name, "its ceremony key is signed in another custodian's name", expected=name, actual=key.custodian)
        # A coordinator could replay the key of an earlier ceremony, whose secret was stolen since.
        _require(name, "its ceremony key is for another plan", expected=plan.digest, actual=key.plan_digest)
        # With a weak key, whoever carries the parts could read them.
        _require(name, "its ceremony key cannot be used", expected=plan.suite, actual=usable_suite(key.hpke))
        # With a copied key, one custodian could read the parts of two.
        if key.hpke in seen:
            raise refused("two custodians signed the same ceremony key", [seen[key.hpke], name])
        seen[key.hpke] = name


def usable_suite(public: bytes) -> str:
    """The suite of an encoded public key, or the reason why it cannot be used."""
    try:
        check_public(public)
    except (MalformedError, RefusedError) as error:
        return error.message
    return suite_of(public)


def shared_indices(quorum: Quorum, one: str, other: str) -> tuple[int, ...]:
    """The indices of the seeds that both custodians hold, ascending."""
    theirs = set(quorum.indices_of(other))
    return tuple(index for index in quorum.indices_of(one) if index in theirs)


def co_holders(quorum: Quorum, me: str, present: Collection[str] | None = None) -> tuple[str, ...]:
    """The other custodians that share a seed with ``me``, sorted. If ``present`` is given, only those among them."""
    others = quorum.ids if present is None else sorted(present)
    mine = set(quorum.indices_of(me))
    return tuple(name for name in others if name != me and not mine.isdisjoint(quorum.indices_of(name)))


def parts_info(ceremony_id: str, sender: str, to: str, recipient_public: bytes) -> bytes:
    """HPKE ``info`` of a blob, 32 bytes. It binds the ceremony, both custodians and the recipient's key."""
    return H("keyquorum/v1/parts", bytes.fromhex(ceremony_id), sender.encode(), to.encode(), recipient_public)


def seal_parts(
    plan: CeremonyPlan, me: str, parts: Mapping[int, bytes], keys: Mapping[str, CeremonyKey]
) -> tuple[SealedPart, ...]:
    """Seals ``parts``, which this custodian (``me``) drew, to each co-holder in ``keys``."""
    out = []
    for name in co_holders(plan.quorum, me, keys):
        shared = {index: parts[index] for index in shared_indices(plan.quorum, me, name)}
        plaintext = derivation.encode_contributions(shared)
        public = keys[name].hpke
        out.append(SealedPart(me, name, seal(public, plaintext, parts_info(plan.ceremony_id, me, name, public))))
    return tuple(out)


def parts_header(
    plan: CeremonyPlan, me: str, keys: Mapping[str, CeremonyKey], sealed: tuple[SealedPart, ...]
) -> PartsHeader:
    """This custodian's statement about the parts that it sealed."""
    recipients = {part.to: hashlib.sha256(part.sealed).hexdigest() for part in sealed}
    return PartsHeader(plan.digest, me, {name: key.digest for name, key in keys.items()}, recipients)


def open_parts(
    plan: CeremonyPlan, header: PartsHeader, sender: str, me: str, part: SealedPart, recipient: RecipientKey
) -> dict[int, bytes]:
    """Opens the parts that ``sender``, who signed ``header``, sealed to this custodian (``me``).

    Raises :class:`RefusedError` (``CEREMONY``) that names the sender if the blob is not the one in its header, does not
    open, or does not contain exactly one part for each shared seed.
    """
    expected = header.recipients.get(me, "")
    found = hashlib.sha256(part.sealed).hexdigest()
    # Anyone can seal to a public key. A coordinator could put in parts that it knows.
    if not hmac.compare_digest(expected, found):
        raise _wrong(sender, "its sealed parts are not those in its header", expected or "an entry for me", found)
    try:
        plaintext = recipient.open(part.sealed, parts_info(plan.ceremony_id, sender, me, recipient.public))
        return derivation.decode_contributions(plaintext, shared_indices(plan.quorum, me, sender))
    except (MalformedError, RefusedError) as error:
        raise _wrong(
            sender, "its sealed parts cannot be used", "one part for each shared seed", error.message
        ) from None


def check_header(plan: CeremonyPlan, header: PartsHeader, sender: str) -> None:
    """Checks that the header is from ``sender``, for this plan, and names exactly its co-holders among those who take
    part. Raises the errors of :func:`open_parts`."""
    # A custodian could speak for another one.
    _require(sender, "its header is signed in another custodian's name", expected=sender, actual=header.custodian)
    # A coordinator could replay the header of an earlier ceremony.
    _require(sender, "its header is for another plan", expected=plan.digest, actual=header.plan_digest)
    present = set(header.keys) & set(plan.quorum.ids)
    wanted, named = co_holders(plan.quorum, sender, present), sorted(header.recipients)
    # A custodian could leave out a co-holder, who would then be blamed for a wrong seed.
    _require(sender, "its header names the wrong recipients", expected=", ".join(wanted), actual=", ".join(named))


def _require(sender: str, what: str, *, expected: object, actual: object) -> None:
    if expected != actual:
        raise _wrong(sender, what, expected, actual)


def _wrong(sender: str, what: str, expected: object, actual: object) -> RefusedError:
    return RefusedError(
        Reason.CEREMONY, f"custodian {sender}: {what}", expected=expected, actual=actual, details={"custodians": sender}
    )
