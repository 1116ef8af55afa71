"""The changes that owners sign: which data set has a name and who may use it, which services run, and what is revoked.

Each change contains its owner's whole identity, which is part of its topic. So its validity does not depend on a list
of owners. It must be signed by that identity, by its new owner after a transfer, or by an authorised delegate.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Final, NamedTuple

from keyquorum_core.changes import waiting
from keyquorum_core.changes.approvals import Approval, ApprovalRequest
from keyquorum_core.changes.delegations import STORE, Delegation, Delegations, in_ledger, require_not_removed, undated
from keyquorum_core.changes.epochs import epoch_topic, too_late
from keyquorum_core.changes.owner_value import OwnerValue, ended
from keyquorum_core.changes.state import Effect, LedgerState, require_in_time, roster_in_force, value_of_topic
from keyquorum_core.changes.topics import Topic, number
from keyquorum_core.changes.transfers import require_in_control, retired
from keyquorum_core.crypto.delegate import DELEGATE, Delegate
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.code import is_complete
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import REGIONS
from keyquorum_core.datasets.reference import MAX_VERSION
from keyquorum_core.encoding.names import JOB_ID, KEY_ID, PRINCIPAL, SHA256_HEX
from keyquorum_core.encoding.record_fields import (
    TRUE,
    KeyId,
    Sha256,
    Time,
    check_members,
    integer,
    nested,
    optional,
    records,
    text,
    texts,
)
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, verify_bulletin

__all__ = [
    "KINDS",
    "MAX_CHANGE",
    "MAX_LISTED",
    "VERSIONS_SINCE",
    "CipherValue",
    "DataSetValue",
    "JobCancellation",
    "ListedGrant",
    "ListedService",
    "ListedVersion",
    "Notice",
    "NoticeVersion",
    "OwnerValue",
    "ServiceValue",
    "Withdrawal",
    "cancelled_job",
    "cipher_topic",
    "cleared",
    "data_set_topic",
    "data_version",
    "ended",
    "granted",
    "judge_owners",
    "kept",
    "listed_by",
    "open_owners",
    "releasing",
    "removal_id",
    "removed_version",
    "replaced",
    "service_topic",
    "withdrawn",
]

MAX_LISTED: Final = 1024
"""The most grants of one data set, and versions or services of one name, that can be in force together."""
VERSIONS_SINCE: Final = "0.6"
"""The minimum cluster version from which a name can have several versions."""
MAX_CHANGE: Final = 1 << 20
"""The largest envelope, in bytes."""
_ID: Final = text("[0-9a-f]{32}")
_DIGEST_OR_NONE: Final = text("([0-9a-f]{64})?")


def data_set_topic(identity: PublicIdentity, owner: str, name: str) -> Topic[str]:
    """Return the topic of a data set's name and grants. An identity has one for each owner's name that it controls."""
    return Topic(DataSetValue.KIND, f"{owner}/{name}", identity)


def data_version(identity: PublicIdentity, owner: str, name: str, version: int) -> Topic[str]:
    """Return the derived entry with the digest of ``NAME@N``, which is empty after that version's removal.

    Version 1 has no such entry while its name has only changes without versions.
    """
    return Topic("data-version", f"{owner}/{name}@{version}", identity)


def removed_version(identity: PublicIdentity, owner: str, name: str, version: int) -> Topic[str]:
    """Return the derived entry with the digest of a removed ``NAME@N``. It lets an interrupted removal be repeated."""
    return Topic("removed-version", f"{owner}/{name}@{version}", identity)


def service_topic(identity: PublicIdentity, owner: str, name: str) -> Topic[str]:
    """Return the topic that lists the services with this name.

    An identity has one for each owner's name that it controls.
    """
    return Topic(ServiceValue.KIND, f"{owner}/{name}", identity)


def withdrawn(identity: PublicIdentity, owner: str, name: str) -> Topic:
    """Return the derived entry of a service's name that was revoked or updated.

    It revokes the services that are in no list.
    """
    return Topic("withdrawn", f"{owner}/{name}", identity)


def cleared(identity: PublicIdentity, owner: str, name: str) -> Topic[str]:
    """Return the derived entry with the running hash of all revocations of a service's name.

    The next list must name this hash.
    """
    return Topic("cleared", f"{owner}/{name}", identity)


def cancelled_job(identity: PublicIdentity, job_id: str) -> Topic:
    """Return the topic of this identity's cancellation of a job."""
    return Topic(JobCancellation.KIND, job_id, identity)


def removal_id(data_sha256: str) -> str:
    """Return the id that an owner withdraws when it removes a data set that it has not inherited yet."""
    return Topic("removal", data_sha256).tag[:32]


def granted(owner: PublicIdentity, data_sha256: str, to: str) -> Topic[int]:
    """Return the derived entry that records when a grant was last listed.

    It revokes earlier grants that were never listed.
    """
    return Topic("granted", f"{data_sha256}/{to}", owner, parse=number)


def listed_by(owner: PublicIdentity, grant_id: str) -> Topic[str]:
    """Return the derived entry with the fingerprint of the new owner that has added this grant to a list, or has
    changed its entry.
    """
    return Topic("listed-by", grant_id, owner)


class NoticeVersion(NamedTuple):
    """A notice's number, and its kind of change. Of two notices, the greater one counts."""

    number: int = 0
    change: str = ""

    def __str__(self) -> str:
        return f"{self.number}/{self.change}"

    @staticmethod
    def parse(text: str) -> NoticeVersion:
        digits, _, change = text.partition("/")
        return NoticeVersion(number(digits), change)


def kept(identity: PublicIdentity, owner: str, key_id: str, epoch: int, file_id: str) -> Topic[NoticeVersion]:
    """Return the derived entry of the notice that applies to an owner's small ciphertexts.

    Custodians store a notice under its owner's name, and one identity can control several names.
    """
    return Topic("kept", f"{owner}/{key_id}/{epoch}/{file_id}", identity, parse=NoticeVersion.parse)


def releasing(key_id: str, epoch: int, file_id: str) -> Topic[str]:
    """Return the derived entry of the last notice that began to give up an epoch of small ciphertexts.

    Its value is the signer's fingerprint.
    """
    return Topic("releasing", f"{key_id}/{epoch}/{file_id}")


def cipher_topic(identity: PublicIdentity, owner: str, key_id: str, name: str) -> Topic[int]:
    """Return the topic whose value is the oldest epoch that may decrypt the small ciphertexts with this name.

    One identity can control several owners' names, each with its own ciphertexts.
    """
    return Topic(CipherValue.KIND, f"{owner}/{key_id}/{name}", identity, parse=number)


def replaced(identity: PublicIdentity, owner: str, name: str) -> Topic:
    """Return the derived entry of a name whose data set was removed or replaced.

    It revokes the grants that were never listed.
    """
    return Topic("replaced", f"{owner}/{name}", identity)


@dataclass(frozen=True, slots=True)
class ListedGrant:
    """A grant in its data set's list, with the fields that say which jobs it fits."""

    id: Annotated[str, _ID]
    to: Annotated[str, text(PRINCIPAL)]
    issued_at: Time
    not_after: Time
    entrypoint_sha256: Annotated[str, _DIGEST_OR_NONE]
    regions: Annotated[tuple[str, ...], REGIONS]

    def __post_init__(self) -> None:
        check_members(self, "listed grant")

    @staticmethod
    def of(grant: Grant) -> ListedGrant:
        return ListedGrant(grant.id, grant.to, grant.issued_at, grant.not_after, grant.entrypoint_sha256, grant.regions)

    def overlaps(self, other: ListedGrant) -> bool:
        """Return whether one job could fit both grants. The coordinator could then choose between their limits."""
        if self.to != other.to:
            return False
        if self.regions and other.regions and not set(self.regions) & set(other.regions):
            return False
        entrypoint = self.entrypoint_sha256
        other_entrypoint = other.entrypoint_sha256
        # The same code has different digests in the two formats.
        comparable = bool(entrypoint and other_entrypoint) and is_complete(entrypoint) == is_complete(other_entrypoint)
        return entrypoint == other_entrypoint or not comparable


_GRANTS: Final = records(ListedGrant, MAX_LISTED)
_KEY_OR_NONE: Final = optional(text(KEY_ID), "")
_TAG_OR_NONE: Final = optional(text(SHA256_HEX), "")
_NUMBER_OR_NONE: Final = optional(integer(1, MAX_VERSION), 0)


@dataclass(frozen=True, slots=True)
class ListedVersion:
    """One version of a name, with its grants."""

    version: Annotated[int, integer(1, MAX_VERSION)]
    digest: Sha256
    key_id: Annotated[str, _KEY_OR_NONE] = ""
    """The key that the data set's headers name. ``digest`` does not cover it."""
    grants: Annotated[tuple[ListedGrant, ...], _GRANTS] = ()
    content_tag: Annotated[str, _TAG_OR_NONE] = ""
    """A MAC of the plaintext and its labels, by which the person who pushed it recognises a repeated push."""

    def __post_init__(self) -> None:
        check_members(self, "version of a data set")


@dataclass(frozen=True, slots=True, kw_only=True)
class DataSetValue(OwnerValue):
    """The data sets that have this name, and their grants.

    ``digest``, ``grants``, ``key_id``, ``version`` and ``content_tag`` describe the newest version. ``digest`` is empty
    if all versions were removed, or if another identity of the owner has the newest one. A value without
    ``last_version`` is in the format of release 0.5, and its data set counts as version 1.
    """

    KIND: ClassVar[str] = "data-set"

    name: KeyId
    digest: Annotated[str, _DIGEST_OR_NONE]
    grants: Annotated[tuple[ListedGrant, ...], _GRANTS] = ()
    delegate: Annotated[Delegate | None, DELEGATE] = None
    key_id: Annotated[str, _KEY_OR_NONE] = ""
    version: Annotated[int, _NUMBER_OR_NONE] = 0
    content_tag: Annotated[str, _TAG_OR_NONE] = ""
    earlier: Annotated[tuple[ListedVersion, ...], optional(records(ListedVersion, MAX_LISTED, 1), ())] = ()
    last_version: Annotated[int, _NUMBER_OR_NONE] = 0
    """The highest number that was ever used."""

    def __post_init__(self) -> None:
        OwnerValue.__post_init__(self)
        numbers = [listed.version for listed in self.versions]
        if not self.last_version:
            is_valid = not (self.version or self.content_tag or self.earlier)
        elif self.digest:
            is_valid = bool(self.version)
        else:
            is_valid = not (self.version or self.content_tag or self.key_id or self.grants)
        is_ordered = numbers == sorted(set(numbers)) and max(numbers, default=0) <= self.highest
        if not (is_valid and is_ordered and len(self.digests) == len(numbers)):
            expected = "different digests, with ascending numbers up to last_version"
            raise MalformedError(Reason.MALFORMED, "data-set: bad versions", expected=expected)

    @property
    def acting(self) -> Delegate | None:
        return self.delegate

    @property
    def topic(self) -> Topic:
        return data_set_topic(self.identity, self.owner, self.name)

    @property
    def versions(self) -> tuple[ListedVersion, ...]:
        """All versions, the oldest first."""
        if not self.digest:
            return self.earlier
        return *self.earlier, ListedVersion(self.version or 1, self.digest, self.key_id, self.grants, self.content_tag)

    @property
    def highest(self) -> int:
        """The highest number that was used, in either format."""
        return self.last_version or int(bool(self.digest))

    @property
    def digests(self) -> set[str]:
        return {listed.digest for listed in self.versions}

    @property
    def all_grants(self) -> tuple[ListedGrant, ...]:
        return *(grant for listed in self.earlier for grant in listed.grants), *self.grants

    @property
    def ids(self) -> set[str]:
        return {grant.id for grant in self.all_grants}

    def find(self, digest: str) -> ListedVersion | None:
        return next((listed for listed in self.versions if listed.digest == digest), None)

    def with_versions(self, versions: Iterable[ListedVersion], *, has_newest: bool = True) -> DataSetValue:
        """Return this value with other versions. Without ``has_newest``, another identity has a newer one."""
        earlier = sorted(versions, key=lambda listed: listed.version)
        highest = max([self.highest, *(listed.version for listed in earlier)])
        newest = earlier.pop() if earlier and has_newest else None
        return replace(
            self,
            digest=newest.digest if newest else "",
            grants=newest.grants if newest else (),
            key_id=newest.key_id if newest else "",
            version=newest.version if newest else 0,
            content_tag=newest.content_tag if newest else "",
            earlier=tuple(earlier),
            last_version=highest,
        )

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        current = state.newest(self.topic)
        previous = None if current is None else self.of(current.content)
        # A new owner could hide grants from a removal, under another digest, and then move them back.
        inherited = {digest: set(grants) for digest, grants in previous._grants_by_digest()} if previous else {}
        if self.delegate is not None:
            self._check_member(self.delegate, previous, inherited, state)
        derived = dict(OwnerValue.effect(self, change, state).derived_entries)
        derived |= self._version_entries(previous, state)
        digests = self.digests
        if not digests or (previous is not None and (not previous.digests or previous.digests - digests)):
            derived[replaced(self.identity, self.owner, self.name)] = ""
        for digest, grants in self._grants_by_digest():
            added = [grant for grant in grants if grant not in inherited.get(digest, ())]
            # A grantee chooses the date of its request. An early one would keep its wider grant of release 0.2 alive.
            for time, to in sorted((max(grant.issued_at, change.issued_at), grant.to) for grant in added):
                topic = granted(self.identity, digest, to)
                # Clients find the list by this derived entry's change. With a late date, a previous owner could keep it
                # at a decoy.
                derived[topic] = str(max(time, value_of_topic(topic, state)))
            if self.signer is not None:
                # The ledger has no grants, so the custodian compares their signers with this derived entry.
                derived |= {listed_by(self.identity, grant.id): self.signer.fingerprint for grant in added}
        return Effect(self.topic, change.digest, self.digest, derived)

    def _grants_by_digest(self) -> list[tuple[str, tuple[ListedGrant, ...]]]:
        """A value in the format of release 0.5 can have grants without a digest."""
        return [*((listed.digest, listed.grants) for listed in self.earlier), (self.digest, self.grants)]

    def _check_member(
        self,
        delegate: Delegate,
        previous: DataSetValue | None,
        inherited: dict[str, set[ListedGrant]],
        state: LedgerState,
    ) -> None:
        delegation = _storing(self, delegate, state)
        delegation.require_name(self.name)
        require_not_removed(state, self.owner, self.identity, delegation)
        keys = {listed.digest: listed.key_id for listed in previous.versions} if previous else {}
        # A member could have the team's next rewrap move the data to another key.
        if any(listed.key_id != keys.get(listed.digest, listed.key_id) for listed in self.versions):
            raise RefusedError(Reason.DELEGATION, "a member cannot change the key of a data set that has a name")
        for digest, grants in self._grants_by_digest():
            # A member could bring back a grant that the owner has signed, and has not listed.
            if grants and set(grants) != inherited.get(digest):
                raise RefusedError(Reason.DELEGATION, "only the owner's own key can list grants")

    def _version_entries(self, previous: DataSetValue | None, state: LedgerState) -> dict[Topic, str]:
        """Check the numbers, and return the derived entries of the versions that change."""
        if state.roster is None or not state.roster.is_at_least(VERSIONS_SINCE):
            # Release 0.5 rejects such a change, and all custodians must judge alike.
            if self.last_version:
                message = f"versions of data sets need a minimum cluster version of {VERSIONS_SINCE}"
                raise RefusedError(Reason.UNSUPPORTED, message)
            return {}
        before = {listed.version: listed.digest for listed in previous.versions} if previous else {}
        after = {listed.version: listed.digest for listed in self.versions}
        used = previous.highest if previous else 0
        # A later change could use the forgotten numbers again.
        if self.highest < used:
            raise RefusedError(Reason.STATE, f"this change forgets that {self.name} has had version {used}")
        # A member could give NAME@N to other data, which jobs would then read.
        if any(number <= used and before.get(number) != digest for number, digest in after.items()):
            raise RefusedError(Reason.STATE, f"this change uses a version number of {self.name} again")
        if not self.last_version:
            return {}
        recorded = before if previous is not None and previous.last_version else {}
        removed: dict[Topic, str] = {
            removed_version(self.identity, self.owner, self.name, number): before[number]
            for number in sorted(before.keys() - after.keys())
        }
        return removed | {
            data_version(self.identity, self.owner, self.name, number): after.get(number, "")
            for number in sorted(before | after)
            if recorded.get(number) != after.get(number, "")
        }


@dataclass(frozen=True, slots=True)
class ListedService:
    """A service in the list for its name. ``id`` is :func:`keyquorum_core.job.service.revocation_id`."""

    id: Annotated[str, _ID]
    not_after: Time

    def __post_init__(self) -> None:
        check_members(self, "listed service")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceValue(OwnerValue):
    """The services that have this name."""

    KIND: ClassVar[str] = "service"

    name: Annotated[str, text(PRINCIPAL)]
    services: Annotated[tuple[ListedService, ...], records(ListedService, MAX_LISTED)] = ()
    after: Annotated[str, _DIGEST_OR_NONE] = ""
    """The value of the derived entry :func:`cleared` that the signer saw."""

    @property
    def topic(self) -> Topic:
        return service_topic(self.identity, self.owner, self.name)

    @property
    def cleared(self) -> Topic[str]:
        return cleared(self.identity, self.owner, self.name)

    @property
    def ids(self) -> set[str]:
        return {service.id for service in self.services}

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        # The coordinator could keep a list, and enter it after the name was revoked.
        if self.after != value_of_topic(self.cleared, state):
            raise RefusedError(Reason.REVOKED, f"service {self.name} was revoked after this list was signed")
        if self.signer is not None:
            current = state.newest(self.topic)
            # A new owner could list what the retired key has signed since.
            if not set(self.services).issubset(() if current is None else self.of(current.content).services):
                raise RefusedError(Reason.UNKNOWN_OWNER, "a new owner lists new services under its own identity")
        return replace(OwnerValue.effect(self, change, state), value=self.after)


@dataclass(frozen=True, slots=True, kw_only=True)
class CipherValue(OwnerValue):
    """The oldest epoch that may decrypt the small ciphertexts with this name."""

    KIND: ClassVar[str] = "cipher"

    key_id: KeyId
    name: KeyId
    oldest: Annotated[int, integer(1)] = 1

    @property
    def topic(self) -> Topic:
        return cipher_topic(self.identity, self.owner, self.key_id, self.name)

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        return Effect(self.topic, OwnerValue.effect(self, change, state).digest, str(self.oldest))


@dataclass(frozen=True, slots=True, kw_only=True)
class Withdrawal(OwnerValue):
    """Revokes the grants or services in ``ends``.

    It also revokes all services with the name ``service`` that were listed before it, or that are in no list. With
    ``spares_listed``, it revokes only the unlisted services of that name.
    """

    KIND: ClassVar[str] = "withdrawal"

    ends: Annotated[tuple[str, ...], texts(_ID, MAX_LISTED)] = ()
    service: Annotated[str, text(f"({PRINCIPAL.pattern})?")] = ""
    spares_listed: Annotated[bool, optional(TRUE, False)] = False
    nonce: Annotated[str, optional(_ID, "")] = ""
    """The ledger takes each change only once, and a name can be revoked twice in one second."""

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        """A withdrawal needs no predecessor and never expires, so its owner needs nothing from the coordinator."""
        ids = set(self.ends)
        derived = dict[Topic, str]()
        service_key = (self.identity, self.owner, self.service)
        if self.service:
            derived[withdrawn(*service_key)] = ""
        if self.service and not self.spares_listed:
            cleared_hash = value_of_topic(cleared(*service_key), state)
            listing = state.newest(service_topic(*service_key))
            # With only the last digest, a successor ledger could move a revocation in front of the one that a list
            # names.
            derived[cleared(*service_key)] = H(
                "keyquorum/v1/cleared", cleared_hash.encode(), change.digest.encode()
            ).hex()
            if (
                listing is not None and service_topic(*service_key).read(listing) == cleared_hash
            ):  # otherwise they are revoked already
                ids |= ServiceValue.of(listing.content).ids
        return Effect(
            self.topic,
            change.digest,
            derived_entries=derived | {ended(self.identity, listed_id): "" for listed_id in sorted(ids)},
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class JobCancellation(OwnerValue):
    """Stops the releases to a job's workers if ``identity`` owns the job or has signed it, which each release checks.

    A delegate signs under its own identity. This kind has its own quota, so it cannot crowd out withdrawals.
    """

    KIND: ClassVar[str] = "job-cancellation"

    job: Annotated[str, text(JOB_ID)]

    @property
    def topic(self) -> Topic:
        return cancelled_job(self.identity, self.job)

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        """A cancellation needs no predecessor, and never expires."""
        # Release 0.3 takes it for a rejected document of the operators.
        if not roster_in_force(state).is_at_least("0.4"):
            raise RefusedError(Reason.UNSUPPORTED, "the cancellation of a job needs a minimum cluster version of 0.4")
        return Effect(self.topic, change.digest)


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice(OwnerValue):
    """An owner's notice about its data. It needs no predecessor."""

    KIND: ClassVar[str] = "data-notice"

    notice: Annotated[DataNotice, nested(DataNotice)]
    delegate: Annotated[Delegate | None, DELEGATE] = None

    @property
    def acting(self) -> Delegate | None:
        return self.delegate

    def __post_init__(self) -> None:
        OwnerValue.__post_init__(self)
        if self.notice.owner != self.owner:
            raise MalformedError(Reason.MALFORMED, "the data notice is of another owner", expected=self.owner)

    @property
    def topic(self) -> Topic[bool]:
        return epoch_topic(self.notice.key_id, self.notice.epoch)

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        if self.delegate is not None and self.notice.change == REGISTER:
            # The ledger cannot verify a token. But this notice only retains an epoch, which anyone can request under
            # its own name.
            in_ledger(state, self.owner, self.identity, self.delegate.name).require_key(self.notice.key_id)
        elif self.delegate is not None:
            # Any other notice can allow the erasure of an epoch, and so of the team's data.
            delegation = _storing(self, self.delegate, state)
            delegation.require_key(self.notice.key_id)
            # A member who was given some data could release the epoch for all files, or withdraw the team's date.
            if not self.notice.files and (delegation.names or delegation.classifications):
                raise RefusedError(Reason.DELEGATION, "a member with only some of the data must name the files")
        # The owner would rely on an epoch that custodians are about to erase.
        if value_of_topic(self.topic, state):
            raise too_late(self.notice)
        require_in_time(change, state)
        return Effect(self.topic, change.digest, derived_entries=self._slot_entries(change.digest, state))

    def _slot_entries(self, digest: str, state: LedgerState) -> dict[Topic, str]:
        notice = self.notice
        derived = dict[Topic, str]()
        # A member could give up all small secrets of its team.
        if notice.waits and self.delegate is not None:
            raise RefusedError(Reason.DELEGATION, "only the owner itself can release the epochs of small secrets")
        # Revoking the new owner would not cancel this release, and its own derived entry would still protect the epoch.
        if notice.waits and self.signer is not None:
            raise RefusedError(
                Reason.UNKNOWN_OWNER, "a new owner releases epochs of small secrets under its own identity"
            )
        # A thief could set a derived entry that no later notice of the owner replaces.
        if notice.slot_files and self.delegate is None:
            notice.check_time(state.time)
        for file_id in notice.slot_files:
            topic = releasing(notice.key_id, notice.epoch, file_id)
            # Each notice cancels the release that waits. So one release at most waits for each file.
            if (pending := state.newest(topic)) is not None:
                derived |= waiting.cancel(pending.digest, state)
            if notice.waits:
                derived[topic] = self.identity.fingerprint
        if notice.waits:
            # A thief of the owner's key could have the epoch erased before anyone notices.
            return derived | waiting.begin(digest, self.identity.fingerprint)
        return derived | self._retained_entries(state)

    def end_period(self, state: LedgerState) -> dict[Topic, str] | None:
        """Return the derived entries of a notice whose waiting period is over, or None if it can no longer take
        effect."""
        # A thief of the old key could give up the small secrets that now belong to the new owner.
        if state.newest(retired(self.identity.fingerprint)) is not None:  # check
            return None
        return self._retained_entries(state)

    def _retained_entries(self, state: LedgerState) -> dict[Topic, str]:
        """Return the derived entries that this notice sets when it takes effect."""
        notice = self.notice
        derived: dict[Topic, str] = {}
        for file_id in notice.slot_files:
            topic = kept(self.identity, self.owner, notice.key_id, notice.epoch, file_id)
            current = value_of_topic(topic, state)
            # Notices can enter in any order. The derived entry must record the notice that custodians count.
            if NoticeVersion(notice.number, notice.change) > current:
                # Anyone can sign as a delegate. With a date in the future, its derived entry would outlast the owner's
                # notices.
                is_unproven = self.delegate is not None and notice.change == REGISTER
                derived[topic] = str(NoticeVersion(current.number if is_unproven else notice.number, notice.change))
            elif notice.waits:
                # Custodians lower a number from the future, so they may count this release. Ciphers must then register.
                derived[topic] = str(NoticeVersion(current.number, notice.change))
        return derived


def _storing(value: OwnerValue, delegate: Delegate, state: LedgerState) -> Delegation:
    """Return the delegation that lets this person change what the owner stores. Workloads have none."""
    delegation = in_ledger(state, value.owner, value.identity, delegate.name)
    # Anyone can sign a change that names a member.
    delegation.require_delegate(delegate, 0 if state.newest(undated(value.identity, delegation.id)) else state.time)
    delegation.require_action(STORE)
    return delegation


KINDS: Final[dict[str, type[OwnerValue]]] = {
    kind.KIND: kind
    for kind in (
        DataSetValue,
        ServiceValue,
        CipherValue,
        Withdrawal,
        JobCancellation,
        Notice,
        ApprovalRequest,
        Approval,
        Delegations,
    )
}
_INHERITED: Final = DataSetValue, ServiceValue, Withdrawal, Notice
"""The kinds that a new owner may sign for a retired identity. It signs all other kinds under its own identity."""


def _read(change: Bulletin) -> OwnerValue:
    if change.kind not in KINDS:
        raise MalformedError(
            Reason.BULLETIN, "owners sign no such change", expected=", ".join(KINDS), actual=change.kind
        )
    return KINDS[change.kind].read(change)


def open_owners(content: bytes) -> tuple[Bulletin, OwnerValue]:
    """Verify an owner's change with the identity in it, or with that of its new owner or delegate.

    Only :func:`judge_owners` checks the signer's rights. Raises :class:`MalformedError` and ``SIGNATURE…``.
    """
    if len(content) > MAX_CHANGE:
        raise MalformedError(Reason.TOO_LARGE, "the change is too large", expected=f"at most {MAX_CHANGE} bytes")
    unverified = peek_bulletin(content)
    value = _read(unverified)
    # A change has only one signer.
    if value.acting is not None and value.signer is not None:
        raise MalformedError(Reason.MALFORMED, "a change cannot name both a new owner and a delegate")
    signer = value.signer or (value.identity if value.acting is None else value.acting.identity)
    change = verify_bulletin(content, unverified.kind, {value.owner: signer}, 1, cluster=unverified.cluster)
    return change, value


def judge_owners(content: bytes, state: LedgerState) -> Effect:
    """An owner's change is valid if its signer controls the identity, is not revoked, and the rule of its kind accepts
    it.
    """
    change, value = open_owners(content)
    require_in_control(value.identity, value.signer or value.identity, state)
    # An owner that has inherited the name and then lost it could still set the oldest epoch, and so block the next
    # owner's ciphers.
    if value.signer is not None and not isinstance(value, _INHERITED):
        raise RefusedError(
            Reason.UNKNOWN_OWNER, f"a new owner signs a change of kind {value.KIND} under its own identity"
        )
    if value.acting is not None:
        require_in_control(value.acting.identity, value.acting.identity, state)
    return value.effect(change, state)
