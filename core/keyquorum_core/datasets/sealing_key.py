"""The sealing key of an epoch: one HPKE key pair for each seed. Exact bytes: docs/spec/data-set.md.

Every holder of a seed derives the same pair. A custodian knows only the public keys of its own seeds, so each one signs
its own *endorsement*. A ``.kqpub`` file has all public keys, the endorsements of a commit quorum, and the roster.
"""

from __future__ import annotations

import base64
import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from keyquorum_core.commit_quorums import decisions, is_commit_quorum
from keyquorum_core.crypto.hpke import RecipientKey, Suite, check_public
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.derivation import context
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.record_fields import Cluster, CustodianId, JsonRecord, KeyId, Sha256, Time, integer
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.encoding.transcript import H, transcript, u64be
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.operators.roster import Roster, open_signed_roster, operators_file, peek_roster
from keyquorum_core.quorum import Quorum
from keyquorum_core.times import moment

ENDORSEMENT_TYPE: Final = "application/vnd.keyquorum.sealing-key-endorsement.v1+json"
MAX_SEEDS: Final = 128
"""The most seeds of an epoch that data can be sealed to. Each adds 1.2 KB to a header; "5 of 9" has 126."""
SHORTEST_SECONDS: Final = 3600
"""An endorsement lasts at least this long, whatever the key's policy says."""
MAX_KEY_FILE: Final = 3 << 20
_FILE_TYPE: Final = "keyquorum-sealing-key-v1"
_MAX_ENDORSEMENT: Final = 16384
_MAX_PUBLIC: Final = 2048


def require_sealable(quorum: Quorum, suite: str) -> None:
    """Raises :class:`RefusedError` (``UNSUPPORTED``) if an epoch with this rule and suite has no sealing key."""
    if quorum.seed_count > MAX_SEEDS or suite not in set(Suite):
        raise RefusedError(
            Reason.UNSUPPORTED,
            "data cannot be sealed to this key",
            expected=f"at most {MAX_SEEDS} seeds, and suite {' or '.join(Suite)}",
            actual=f"{quorum.seed_count} seeds, suite {suite}",
            next_step="`keyquorum quorum explain` shows how many seeds a rule has.",
        )


def sealing_context(key_id: str, epoch: int, suite: str) -> bytes:
    """The derivation context of the key pairs. No request can have its purpose, so its contributions never leave."""
    return context(key_id, epoch, "seal-key", suite.encode())


def seed_keys(suite: str, contributions: Mapping[int, bytes]) -> dict[int, RecipientKey]:
    """The key pairs by seed index, from the seeds' contributions to :func:`sealing_context`."""
    return {
        index: RecipientKey.derive(suite, transcript("keyquorum/v1/seal-key", u64be(index), secret))
        for index, secret in sorted(contributions.items())
    }


@dataclass(frozen=True, slots=True)
class SealingKeyEndorsement(JsonRecord, SignedRecord):
    """A custodian's statement about the public keys of its seeds. Data may be sealed to them before ``not_after``."""

    NAME: ClassVar[str] = "endorsement of a sealing key"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (ENDORSEMENT_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = _MAX_ENDORSEMENT

    cluster: Cluster
    custodian: CustodianId
    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    keys_sha256: Sha256
    not_after: Time


def _keys_digest(quorum: Quorum, publics: Iterable[bytes]) -> str:
    """Covers who holds which seed, so that the keys of an epoch cannot be read under another quorum rule."""
    holders = jcs.dumps([list(quorum.holders(index)) for index in range(quorum.seed_count)])
    return H("keyquorum/v1/seal-keys", holders, *publics).hex()


def endorse(
    identity: Identity,
    quorum: Quorum,
    publics: Sequence[bytes],
    *,
    cluster: str,
    custodian: str,
    key_id: str,
    epoch: int,
    not_after: int,
) -> bytes:
    """A DSSE envelope. ``quorum`` is the epoch's; ``publics`` are the custodian's, in the order of its seeds."""
    statement = SealingKeyEndorsement(cluster, custodian, key_id, epoch, _keys_digest(quorum, publics), not_after)
    return statement.sign(identity)


def _verify(envelope: bytes, roster: Roster, custodian: str, key_id: str, epoch: int, digest: str) -> int:
    """Verifies an endorsement, and returns its end date."""
    what = f"the endorsement of {custodian}"
    signer = roster.custodian(custodian).identity
    found = SealingKeyEndorsement.verify(envelope, signer, what)
    if found != SealingKeyEndorsement(roster.cluster, custodian, key_id, epoch, digest, found.not_after):
        raise RefusedError(
            Reason.DIGEST,
            f"{what} is for other public keys",
            expected=f"{key_id} epoch {epoch} of {roster.cluster}, keys {digest[:16]}",
            actual=f"{found.key_id} epoch {found.epoch} of {found.cluster}, keys {found.keys_sha256[:16]}",
        )
    return found.not_after


def _require_commit_quorum(quorum: Quorum, signers: Sequence[str]) -> None:
    if not is_commit_quorum(quorum, signers):
        missing = ", ".join(each for each in quorum.ids if each not in signers)
        raise RefusedError(
            Reason.NO_QUORUM,
            "too few custodians have signed the sealing key",
            expected=f"a commit quorum, such as any {decisions(quorum).size} custodians",
            actual=", ".join(signers) or "none",
            next_step=f"Export the key again when the other custodians ({missing}) run this release and answer.",
        )


@dataclass(frozen=True, slots=True)
class SealingKey:
    """The verified public keys of an epoch. Anyone can invent a cluster, so compare :attr:`fingerprint` before use."""

    key_id: str
    epoch: int
    not_after: int
    """The expiry, in unix seconds."""
    signers: tuple[str, ...]
    confirmed: bool
    """Whether an honest holder has signed for each seed. If not, malicious custodians still cannot read sealed data,
    but decrypting it may require their cooperation."""
    roster: Roster = field(repr=False)
    publics: tuple[bytes, ...] = field(repr=False)
    encoded: bytes = field(repr=False)
    """The content of the ``.kqpub`` file."""
    later_roster: Roster | None = field(default=None, repr=False)
    """The roster in force when the key was fetched, if that has changed the rule but removed no custodian."""

    @property
    def newest_roster(self) -> Roster:
        """The roster in force when the key was fetched."""
        return self.later_roster or self.roster

    @property
    def fingerprint(self) -> str:
        """The digest of the roster, in hex. It covers the cluster, its operators and the custodians' current keys."""
        return self.roster.digest

    @property
    def operators(self) -> str:
        """The fingerprint of release 0.2, which covers only the operators. If the roster excludes that release, this is
        :attr:`fingerprint`."""
        roster = self.roster
        if roster.cluster_id:
            return self.fingerprint
        return hashlib.sha256(operators_file(roster.operator_identities(), roster.operator_threshold)).hexdigest()

    @staticmethod
    def open(encoded: bytes) -> SealingKey:
        """Verify a ``.kqpub`` file, except for its expiry. Raises :class:`MalformedError`, and :class:`RefusedError`
        with ``SIGNATURE…``, ``UNKNOWN_CUSTODIAN``, ``DIGEST`` or ``NO_QUORUM``."""
        fields = canonical(encoded, "sealing key", MAX_KEY_FILE)
        fields.literal("type", _FILE_TYPE)
        key_id, epoch = fields.text("key_id"), fields.integer("epoch", 1)
        envelope = fields.base64("roster", max_bytes=MAX_KEY_FILE)
        publics = tuple(
            Fields({"key": each}, "sealing key").base64("key", max_bytes=_MAX_PUBLIC)
            for each in fields.list("keys", max_items=MAX_SEEDS)
        )
        endorsements = fields.object("endorsements")
        fields.done()
        claimed = peek_roster(envelope)
        roster, _ = open_signed_roster(envelope, claimed.operator_identities(), claimed.operator_threshold)
        quorum = roster.quorum_of()
        if len(publics) != quorum.seed_count:
            raise MalformedError(
                Reason.MALFORMED, "wrong number of public keys", expected=quorum.seed_count, actual=len(publics)
            )
        signers, ends = tuple(sorted(endorsements.names())), [roster.expires_at]
        for name in signers:
            digest = _keys_digest(quorum, (publics[index] for index in quorum.indices_of(roster.custodian(name).id)))
            signed = endorsements.base64(name, max_bytes=_MAX_ENDORSEMENT)
            ends.append(_verify(signed, roster, name, key_id, epoch, digest))
        _require_commit_quorum(quorum, signers)
        for each in publics:
            check_public(each)
        holders = [set(quorum.holders(index)) for index in range(quorum.seed_count)]
        # If all holders of a seed lie, they could withhold it anyway.
        confirmed = all(each <= set(signers) or quorum.is_qualified(each & set(signers)) for each in holders)
        return SealingKey(key_id, epoch, min(ends), signers, confirmed, roster, publics, encoded)

    def require_current(self, now: int) -> None:
        """Raise :class:`RefusedError` (``EXPIRED``) once the key has expired, because its epoch may have been
        destroyed."""
        if now >= self.not_after:
            raise RefusedError(
                Reason.EXPIRED,
                f"the sealing key of {self.key_id} has expired",
                expected=f"a time before {moment(self.not_after)}",
                actual=moment(now),
                next_step=f"Ask for a new file: keyquorum key export {self.key_id} --out FILE",
            )

    def require_confirmed(self) -> None:
        """Raise :class:`UnavailableError` (``NO_QUORUM``) if data sealed to this key might be impossible to decrypt."""
        if not self.confirmed:
            missing = ", ".join(each.id for each in self.roster.custodians if each.id not in self.signers)
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"the sealing key of epoch {self.epoch} is not confirmed, so data might never be decrypted",
                actual=f"signatures of {', '.join(self.signers)}, but not of {missing}",
                next_step="Get the key again when all custodians answer. If they do, some may be lying: tell the"
                " operators.",
            )

    def require_fingerprint(self, fingerprint: str) -> None:
        """Raises :class:`RefusedError` (``UNKNOWN_OPERATOR``) unless this is the key's :attr:`fingerprint` or its
        :attr:`operators`. Spaces are ignored."""
        if fingerprint.replace(" ", "") not in (self.fingerprint, self.operators):
            raise RefusedError(
                Reason.UNKNOWN_OPERATOR,
                "the sealing key is from other operators, or from another roster",
                expected=fingerprint,
                actual=self.fingerprint,
                next_step="Do not seal data to it. Ask the operators for a new file and its fingerprint.",
            )

    def require_roster(self, present: Roster, earlier: Collection[str]) -> None:
        """Raises :class:`RefusedError` (``ROSTER``) unless the custodians of the ``present`` roster have signed.
        ``earlier`` are the digests of the rosters before it."""
        # Anyone can invent a roster.
        known = self.fingerprint == present.digest or self.fingerprint in earlier
        # Keys that were replaced may be stolen.
        if not known or _committee(self.roster) != _committee(present):
            raise RefusedError(
                Reason.ROSTER,
                "the sealing key is not from the custodians of the profile's roster",
                expected=f"version {present.version}, {present.digest}",
                actual=f"version {self.roster.version}, {self.fingerprint}",
                next_step=f"Ask for a new file: keyquorum key export {self.key_id} --out FILE. If the file is newer"
                " than your profile, run `keyquorum roster follow`.",
            )
        # Endorsements do not name the roster, so anyone can give them one from before the upgrade.
        if present.cluster_id and not self.roster.cluster_id:
            self.require_confirmed()


def _committee(roster: Roster) -> object:
    return roster.quorum, [(each.id, each.jurisdiction, each.identity) for each in roster.custodians]


def _lasting(quorum: Quorum, seconds_left: Mapping[str, int]) -> list[str]:
    """The signers whose endorsements last at least a tenth as long as those of a commit quorum.

    The file ends with its first endorsement, so one liar could end it at once. But the stored endorsement of an absent
    custodian should stay, because the key is not confirmed without it."""

    def at_least(seconds: int) -> list[str]:
        return [name for name, left in seconds_left.items() if left >= seconds]

    longest = max((each for each in seconds_left.values() if is_commit_quorum(quorum, at_least(each))), default=0)
    return at_least(longest // 10)


def assemble(
    roster_envelope: bytes, key_id: str, epoch: int, offers: Mapping[str, tuple[bytes, Sequence[bytes]]], now: int
) -> SealingKey:
    """Joins each custodian's endorsement and public keys. Leaves out those that are invalid, end early, or contradict
    most holders of a seed. Raises :class:`RefusedError` (``NO_QUORUM``) unless a commit quorum remains."""
    roster = peek_roster(roster_envelope)
    quorum = roster.quorum_of()
    held: dict[str, dict[int, bytes]] = {}
    seconds_left: dict[str, int] = {}
    for name, (envelope, publics) in offers.items():
        try:
            if (end := _verify(envelope, roster, name, key_id, epoch, _keys_digest(quorum, publics))) > now:
                seconds_left[name] = max(0, min(end, roster.expires_at) - now)
                held[name] = dict(zip(quorum.indices_of(name), publics, strict=True))
        except (KeyquorumError, ValueError):
            continue
    _require_commit_quorum(quorum, sorted(held))
    keys = [
        Counter(each[index] for each in held.values() if index in each).most_common(1)[0][0]
        for index in range(quorum.seed_count)
    ]
    agreeing = [name for name, own in held.items() if all(keys[index] == key for index, key in own.items())]
    signers = _lasting(quorum, {name: seconds_left[name] for name in agreeing})
    document = {
        "type": _FILE_TYPE,
        "key_id": key_id,
        "epoch": epoch,
        "roster": base64.b64encode(roster_envelope).decode(),
        "keys": [base64.b64encode(each).decode() for each in keys],
        "endorsements": {name: base64.b64encode(offers[name][0]).decode() for name in signers},
    }
    return SealingKey.open(jcs.dumps(document))
