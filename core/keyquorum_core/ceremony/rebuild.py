"""The messages of *repair* and *replace*, in which co-holders restore a custodian's seeds.

1. *propose*: the custodian to be rebuilt makes an HPKE key for this ceremony and signs it in a dated
   :class:`RebuildRequest`. Co-holders give no seeds without that request.
2. *give*: each co-holder seals all seeds that the two share to that key, in one blob, and signs a :class:`Gift` that
   names the blob's digest.
3. *restore*: the custodian opens the blobs and accepts, for each of its seeds, the value that the epoch certificate
   commits to (:func:`choose`). The certificate decides, not a majority: one honest co-holder is enough against any
   number of liars. The custodian signs a :class:`RebuildReceipt` that names the co-holders who gave wrong seeds. Their
   signed gifts, with the blobs, are the evidence.

Exact bytes: docs/spec/ceremony.md.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from keyquorum_core import derivation
from keyquorum_core.ceremony.checks import right_seeds
from keyquorum_core.ceremony.make import EpochCertificate, refused, require_same
from keyquorum_core.ceremony.parts import SealedPart, shared_indices, usable_suite
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.statements import CeremonyStatement, PublicKey, SeedCount
from keyquorum_core.ceremony.states import PLAN_SKEW
from keyquorum_core.crypto.hpke import MAX_PUBLIC, RecipientKey, seal
from keyquorum_core.encoding.names import CUSTODIAN_ID, check, within
from keyquorum_core.encoding.record_fields import CustodianId, FieldKind, Sha256, Time
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.quorum import MAX_CUSTODIANS, MAX_SEEDS_EACH
from keyquorum_core.times import between, moment

REBUILD_REQUEST_TYPE: Final = "application/vnd.keyquorum.rebuild-request.v2+json"
GIFT_TYPE: Final = "application/vnd.keyquorum.rebuild-gift.v1+json"
REBUILD_RECEIPT_TYPE: Final = "application/vnd.keyquorum.rebuild-receipt.v1+json"

REQUEST_LIFETIME: Final = 600
"""How long a rebuild request is answered, in seconds. The target signs a new one when it is asked again."""
MAX_GIFT: Final = 2 << 20
"""More bytes than the blob of any honest gift has."""
_MAX_STATEMENT = 1 << 16


@dataclass(frozen=True, slots=True)
class RebuildRequest(CeremonyStatement):
    """``custodian`` asks its co-holders for its seeds. They seal them to ``hpke``, a key for this ceremony only.
    ``time`` is by the custodian's clock."""

    NAME: ClassVar[str] = "rebuild request"
    MAX_BYTES: ClassVar[int] = 2 * MAX_PUBLIC

    hpke: PublicKey
    time: Time


@dataclass(frozen=True, slots=True)
class Gift(CeremonyStatement):
    """``custodian`` sealed the seeds that it shares with ``to`` in the blob with the digest ``sealed_sha256``."""

    NAME: ClassVar[str] = "rebuild gift"
    MAX_BYTES: ClassVar[int] = _MAX_STATEMENT

    to: CustodianId
    sealed_sha256: Sha256


def _read_wrong(payload: Fields, name: str) -> dict[str, int]:
    counts = payload.object(name)
    custodians = counts.names()
    within(len(custodians), "number of wrong gifts", 0, MAX_CUSTODIANS)
    for each in custodians:
        check(CUSTODIAN_ID, each, "custodian id")
    return {each: counts.integer(each, 1, MAX_SEEDS_EACH) for each in custodians}


_WRONG: Final = FieldKind("numbers of seeds by custodian", lambda value: isinstance(value, Mapping), _read_wrong, dict)


@dataclass(frozen=True, slots=True)
class RebuildReceipt(CeremonyStatement):
    """``custodian`` has all of its seeds again, ``seeds`` in number, as in the certificate with digest ``certificate``.
    ``wrong`` has the number of wrong seeds by co-holder. If a blob could not be used, all of its seeds are wrong."""

    NAME: ClassVar[str] = "rebuild receipt"
    MAX_BYTES: ClassVar[int] = _MAX_STATEMENT

    certificate: Sha256
    seeds: SeedCount
    wrong: Annotated[Mapping[str, int], _WRONG]


def gift_info(ceremony_id: str, sender: str, to: str, recipient_public: bytes) -> bytes:
    """HPKE ``info`` of a blob: H("keyquorum/v1/rebuild", ceremony id (16 bytes), from, to, recipient's key)."""
    return H("keyquorum/v1/rebuild", bytes.fromhex(ceremony_id), sender.encode(), to.encode(), recipient_public)


def seal_gift(plan: CeremonyPlan, me: str, seeds: Mapping[int, bytes], recipient_public: bytes) -> tuple[Gift, bytes]:
    """The signed statement and the blob that this custodian (``me``) gives to the plan's target. The blob contains
    u32be index ‖ seed for each shared seed, ascending."""
    shared = {index: seeds[index] for index in shared_indices(plan.quorum, me, plan.target)}
    info = gift_info(plan.ceremony_id, me, plan.target, recipient_public)
    sealed = seal(recipient_public, derivation.encode_contributions(shared), info)
    return Gift(plan.digest, me, plan.target, hashlib.sha256(sealed).hexdigest()), sealed


def check_request(plan: CeremonyPlan, request: RebuildRequest, now: int) -> None:
    """Checks that the request is from the target, for this plan, recent, and with a key of the plan's suite. Raises
    :class:`RefusedError` (``CEREMONY``, ``STALE``)."""
    target = plan.target
    # Another custodian could ask for the target's seeds.
    require_same("rebuild request in another custodian's name", target, expected=target, actual=request.custodian)
    # A coordinator could replay the request of an earlier repair.
    require_same("rebuild request for another plan", target, expected=plan.digest, actual=request.plan_digest)
    suite = usable_suite(request.hpke)
    # With a weak key, whoever carries the gift could read the seeds.
    require_same("rebuild request with a key that cannot be used", target, expected=plan.suite, actual=suite)
    # The key of an old request could have been stolen since.
    if not now - REQUEST_LIFETIME <= request.time <= now + PLAN_SKEW:
        raise RefusedError(
            Reason.STALE,
            f"the rebuild request of {plan.target} is not recent",
            expected=f"a time {between(now - REQUEST_LIFETIME, now + PLAN_SKEW)}",
            actual=moment(request.time),
            next_step=f"Ask {plan.target} for a new request. If this happens again, compare the clocks.",
            details={"custodians": plan.target},
        )


def check_gift(plan: CeremonyPlan, gift: Gift, sender: str, sealed: bytes) -> None:
    """Checks that the gift is from ``sender``, for this plan's target, and names this blob. Raises
    :class:`RefusedError` (``CEREMONY``) that names the sender."""
    # A custodian could have another one blamed for its wrong seeds.
    require_same("gift in another custodian's name", sender, expected=sender, actual=gift.custodian)
    # A coordinator could have an honest custodian blamed: with its gift for another plan or target, or another blob.
    require_same("gift for another plan", sender, expected=plan.digest, actual=gift.plan_digest)
    require_same("gift to another custodian", sender, expected=plan.target, actual=gift.to)
    blob = hashlib.sha256(sealed).hexdigest()
    require_same("gift with another blob than it names", sender, expected=gift.sealed_sha256, actual=blob)


def open_gift(plan: CeremonyPlan, part: SealedPart, recipient: RecipientKey) -> dict[int, bytes]:
    """Opens a blob and returns its seeds by index: exactly those that sender and target share. Secret.

    Raises :class:`RefusedError` (``CEREMONY``) that names the sender.
    """
    info = gift_info(plan.ceremony_id, part.sender, plan.target, recipient.public)
    try:
        plaintext = recipient.open(part.sealed, info)
        return derivation.decode_contributions(plaintext, shared_indices(plan.quorum, part.sender, plan.target))
    except (MalformedError, RefusedError) as error:
        raise refused("its sealed seeds cannot be used", [part.sender], actual=error.message) from None


def check_rebuilt(plan: CeremonyPlan, receipt: RebuildReceipt) -> None:
    """Checks that the receipt is from the target, for this plan and for all of its seeds. It may blame only co-holders,
    and each for at most the seeds that they share. Raises :class:`RefusedError` (``CEREMONY``) that names the
    target."""
    target = plan.target
    # A repair could be recorded as done by the receipt of another custodian, another plan or another epoch.
    require_same("receipt in another custodian's name", target, expected=target, actual=receipt.custodian)
    require_same("receipt for another plan", target, expected=plan.digest, actual=receipt.plan_digest)
    require_same("receipt for another certificate", target, expected=plan.certificate, actual=receipt.certificate)
    seeds = len(plan.quorum.indices_of(target))
    # The key would seem to survive more losses than it does.
    require_same("receipt for only some of its seeds", target, expected=seeds, actual=receipt.seeds)
    for name, count in receipt.wrong.items():
        most = len(shared_indices(plan.quorum, plan.target, name)) if name in plan.quorum.ids else 0
        # The target could accuse custodians of more than they can have done.
        if name == plan.target or count > most:
            raise refused(
                f"receipt blames {name} for seeds that it does not share",
                [plan.target],
                expected=f"at most {most}",
                actual=count,
            )


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """The result of a rebuild. ``seeds`` are the certified seeds by index; they are secret. ``wrong`` has the number of
    wrong seeds by co-holder. ``lacking`` are the seeds that no co-holder gave correctly."""

    seeds: Mapping[int, bytes]
    wrong: Mapping[str, int]
    lacking: tuple[int, ...]

    def __repr__(self) -> str:
        return f"Rebuilt({len(self.seeds)} seeds, wrong={dict(self.wrong)}, lacking={len(self.lacking)})"


def choose(certificate: EpochCertificate, me: str, given: Mapping[str, Mapping[int, bytes] | None]) -> Rebuilt:
    """Selects, for each seed of this custodian (``me``), the value that the certificate commits to.

    ``given``: co-holder → index → seed, or None if its blob could not be used.
    """
    quorum = certificate.plan.quorum
    seeds: dict[int, bytes] = {}
    wrong: dict[str, int] = {}
    for sender, values in sorted(given.items()):
        right = _right(certificate, seeds, values) if values is not None else set()
        seeds |= {index: values[index] for index in right - seeds.keys()} if values is not None else {}
        bad = len(shared_indices(quorum, me, sender)) - len(right)
        if bad:
            wrong[sender] = bad
    lacking = tuple(index for index in quorum.indices_of(me) if index not in seeds)
    return Rebuilt(seeds, wrong, lacking)


def _right(certificate: EpochCertificate, known: Mapping[int, bytes], values: Mapping[int, bytes]) -> set[int]:
    """The indices whose values are certified. Values in ``known`` were checked before and are only compared."""
    new = {index: value for index, value in values.items() if index not in known}
    again = values.keys() & known.keys()
    return right_seeds(certificate, new) | {
        index for index in again if hmac.compare_digest(values[index], known[index])
    }


def lacking_error(certificate: EpochCertificate, me: str, rebuilt: Rebuilt) -> RefusedError:
    """The error if ``me`` cannot be rebuilt. It names a seed that no co-holder gave correctly, and who gave wrong
    ones."""
    index = rebuilt.lacking[0]
    holders = [name for name in certificate.plan.quorum.holders(index) if name != me]
    error = RefusedError(
        Reason.CEREMONY,
        f"no co-holder gave the certified value for {len(rebuilt.lacking)} seeds of {me}",
        expected=f"seed {index} from one of {', '.join(holders)}",
        actual=f"wrong seeds from {', '.join(sorted(rebuilt.wrong))}" if rebuilt.wrong else "too few co-holders",
        next_step="Bring back another holder of these seeds. Co-holders that gave wrong ones are malicious or damaged.",
        details={"custodians": ",".join(sorted(rebuilt.wrong) or holders), "index": str(index)},
    )
    error.details |= {f"wrong.{name}": str(count) for name, count in sorted(rebuilt.wrong.items())}
    return error
