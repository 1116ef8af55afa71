"""The gate's checks that a grant or a service is in force, by its owner's changes (docs/spec/changes.md).

A restriction counts from its leaf on. A grant or service counts once its leaf is decided. Those of release 0.2 are in
no list, and count until something ends them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import permutations

from keyquorum_core.changes.delegations import not_a_sealer, sealer
from keyquorum_core.changes.owner_value import from_lost_history
from keyquorum_core.changes.owners import (
    DataSetValue,
    ListedGrant,
    ServiceValue,
    cleared,
    data_set_topic,
    ended,
    granted,
    listed_by,
    removal_id,
    replaced,
    service_topic,
    withdrawn,
)
from keyquorum_core.changes.state import meaning
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import retired
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.grant import REQUEST_SKEW, Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_core.legacy import revocation_lists
from keyquorum_core.revocations import Revocations
from keyquorum_core.times import moment
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.legacy.revoked_grants import RevokedGrants
from keyquorum_custodian.trust.control import Control

__all__ = ["Rights"]


class Rights:
    """Raises :class:`RefusedError`: ``REVOKED``, ``EXPIRED``, ``NOT_YET_VALID``, ``GRANT``, ``STALE`` and
    ``LEDGER_UNWITNESSED``."""

    def __init__(self, changes: Changes, old: RevokedGrants) -> None:
        self._changes = changes
        self._old = old

    def require_grant(self, header: DataSetHeader, grant: Grant, now: int) -> None:
        about, what = header.description, f"grant {grant.id}"
        # The coordinator could keep using a grant that has expired or was revoked.
        is_ended = self._is_ended(about.owner, about.owner_identity, grant.id, listed=grant.listed)
        grant.require_in_force(now, revoked=is_ended)
        self._require_after_loss(about.owner, what, grant)
        # A grantee chooses the date of its request's grant. A log that begins before it would count the runs again.
        if grant.runs and now < grant.issued_at:
            step = "Wait until then, and compare the clocks of its signer and the custodian."
            raise RefusedError(Reason.NOT_YET_VALID, f"{what} begins at {moment(grant.issued_at)}", next_step=step)
        topic = data_set_topic(about.owner_identity, about.owner, about.name)
        values = self._changes.restricting(topic)
        # The coordinator could keep a data set that its owner has removed or replaced.
        if any(each.means != header.digest for each in values):
            raise _revoked(what, about.owner, f"ended when data set {about.name} was removed")
        if values and all(grant.id in DataSetValue.of(each.content).ids for each in values):
            entry = ListedGrant.of(grant)
            # A giver could list its grant with false members, so that its heir's narrower grant would not replace it.
            if any(entry not in DataSetValue.of(each.content).grants for each in values):
                raise _not_listed(what, about.owner)
            signer = grant.signer or about.owner_identity
            heirs = self._changes.restricting(listed_by(about.owner_identity, grant.id))
            # An heir could list a retired key's grant, which would outlast its own revocation or its loss of the name.
            if any(each.means != signer.fingerprint for each in heirs):
                step = f"Ask {about.owner} to create it again."
                raise RefusedError(Reason.GRANT, f"{what} was listed by an heir that has not signed it", next_step=step)
            self._require_decided(self._is_decided(topic, header, entry), what)
            return
        # The coordinator could use a grant whose change it reported as failed.
        if grant.listed:
            raise _not_listed(what, about.owner)
        self._require_not_retired(about.owner, about.owner_identity, what)
        # Pushing the same data set again must not bring back the grants that its removal has ended.
        if self._changes.has(replaced(about.owner_identity, about.owner, about.name)):
            raise _revoked(what, about.owner, f"ended when data set {about.name} was removed")
        # The coordinator could choose a wider grant of release 0.2 instead of the newest one.
        later = self._changes.restricting(granted(about.owner_identity, header.digest, grant.to))
        if any(grant.issued_at <= int(each.means) + REQUEST_SKEW for each in later):
            raise _revoked(what, about.owner, "was replaced by a later grant")
        self._require_covered(about.owner, what, grant.issued_at)

    def require_grant_passed_on(self, header: DataSetHeader, grant: Grant, control: Control) -> None:
        """No other holder of the owner's name can have ended this grant of a retired identity's data."""
        about = header.description
        signer = grant.signer or about.owner_identity
        self._require_not_revoked_by(control.holders(about.owner), grant.id, f"grant {grant.id}", about.owner)
        for rival, joined in control.rivals(about.owner, signer):
            topic, removal = data_set_topic(rival, about.owner, about.name), ended(rival, removal_id(header.digest))
            # A transfer could bring back the grants of a data set that was removed or replaced.
            self._require_unused(topic, joined, removal, f"grant {grant.id}", about.owner)

    def require_service_passed_on(
        self, owner: str, signer: PublicIdentity, name: str, own_id: str, control: Control
    ) -> None:
        """No other holder of the owner's name can have ended this service of a retired identity."""
        what = f"service {name}"
        self._require_not_revoked_by(control.holders(owner), own_id, what, owner)
        for rival, joined in control.rivals(owner, signer):
            topic = service_topic(rival, owner, name)
            # A transfer could bring back a version that was revoked by its name, or updated.
            self._require_unused(topic, joined, withdrawn(rival, owner, name), what, owner)

    def passed_on(self, owner: str, tags: Sequence[str], control: Control, revocations: Revocations) -> str:
        """A statement's member ``passed_on``, for a question about this owner with these topics. Raises nothing."""
        # A caller could have a thousand lists read for one question.
        if len(tags) != 2:
            return ""
        for listing, end in permutations(tags):
            if (decided := self._changes.at(listing, self._changes.stated_size)) is None:
                continue
            with suppress(KeyquorumError):  # a refusal, or a change of another kind
                value = ServiceValue.of(decided.content)
                # Anyone could take the list's tag from a leaf. Only who knows the service has the tag of its end.
                own_id = next((each for each in value.ids if ended(value.identity, each).tag == end), "")
                is_its_list = service_topic(value.identity, owner, value.name).tag == listing
                if own_id and is_its_list and control.is_retired(value.identity):
                    # The signer could be a stranger to this name, or a thief.
                    control.require_signature(owner, value.identity, revocations)
                    self.require_service_passed_on(owner, value.identity, value.name, own_id, control)
                    return own_id
        return ""

    def _require_not_revoked_by(self, holders: list[PublicIdentity], own_id: str, what: str, owner: str) -> None:
        # A transfer could bring back what the name's owner has revoked before it inherited.
        if any(self._changes.has(ended(each, own_id)) for each in holders):
            raise _revoked(what, owner)

    def _require_unused(self, topic: Topic, joined: int, withdrawal: Topic, what: str, owner: str) -> None:
        """A rival has no change in ``topic`` before the leaf ``joined``, and lacks the mark ``withdrawal``."""
        # The coordinator could hold a withdrawal back until the transfer has ended, so its leaf says nothing.
        if self._changes.has(withdrawal):
            raise _revoked(what, owner)
        # A kept change has no place in this log, so it counts as an earlier one.
        if self._changes.at(topic.tag, joined) or self._changes.kept(topic.tag, self._changes.decided_size):
            name = topic.name.removeprefix(f"{owner}/")
            message = f"{what} was not passed on: another identity of {owner} used the name {name}"
            step = f"Ask {owner} to create it again, or to revoke it."
            # With this target, the status shows a fault: perhaps no one has meant to end it.
            raise RefusedError(Reason.REVOKED, message, next_step=step, details={"target": "transfer"})

    def require_service(self, signed: Manifest, subject: bytes) -> None:
        """``subject`` is the digest of ``signed``."""
        name, own_id, what = signed.service.name, revocation_id(subject), f"service {signed.service.name}"
        # The coordinator could keep a service that its owner has revoked.
        if self._is_ended(signed.owner, signed.owner_identity, own_id, listed=signed.service.listed):
            raise _revoked(what, signed.owner)
        self._require_after_loss(signed.owner, what, signed)
        named = signed.owner_identity, signed.owner, name
        topic = service_topic(*named)
        lists = self._changes.restricting(topic)
        if lists and all(own_id in ServiceValue.of(each.content).ids for each in lists):
            # A continuation could leave a revocation out, and take a list that it has made void.
            if any(each.means != lists[0].means for each in self._changes.restricting(cleared(*named))):
                raise _revoked(what, signed.owner)
            decided = self._changes.decided(topic)
            self._require_decided(decided is not None and own_id in ServiceValue.of(decided.content).ids, what)
            return
        # The coordinator could hide a service of release 0.2 from its owner.
        if not signed.service.listed and self._changes.has(withdrawn(*named)):
            raise _revoked(what, signed.owner)
        # The coordinator could run a service whose change it reported as failed.
        if signed.service.listed:
            raise _not_listed(what, signed.owner)
        self._require_not_retired(signed.owner, signed.owner_identity, what)
        self._require_covered(signed.owner, what, signed.issued_at)

    def require_sealer(self, header: DataSetHeader) -> None:
        """The header's signer is, or once was, a member who may store its owner's data. Raises ``DELEGATION``."""
        about = header.description
        # Anyone can sign a header that names a team.
        if self._changes.decided(sealer(about.owner, about.owner_identity, header.signer.fingerprint)) is None:
            raise not_a_sealer(about.owner, about.name, header.signer)

    def _require_after_loss(self, owner: str, what: str, right: Grant | Manifest) -> None:
        # Its revocation could be in the part of the ledger that was lost.
        if self._changes.lost_before and right.issued_at < self._changes.lost_before:
            raise from_lost_history(what, owner, self._changes.lost_before)

    def _require_not_retired(self, owner: str, identity: PublicIdentity, what: str) -> None:
        # Someone who has left could sign a new grant or service in the old format, with an old date.
        if self._changes.has(retired(identity.fingerprint)):
            raise _revoked(what, owner, "is in no list, so it ended with the transfer of its owner's name")

    def _is_ended(self, owner: str, identity: PublicIdentity, own_id: str, *, listed: bool) -> bool:
        marks = ended(identity, own_id), revocation_lists.revoked(owner, own_id, listed=listed)
        return self._old.has(owner, own_id) or any(self._changes.has(each) for each in marks)

    def _is_decided(self, topic: Topic, header: DataSetHeader, entry: ListedGrant) -> bool:
        """Whether the decided changes allow a grant that the newest allow. They could list its id, and refuse it."""
        changes, mark = self._changes, listed_by(header.description.owner_identity, entry.id)
        decided, heir = changes.decided(topic), changes.decided(mark)
        if decided is None or (heir is not None and heir.means != meaning(mark, changes)):
            return False
        if decided == changes.newest(topic):
            return True
        return decided.means == header.digest and entry in DataSetValue.of(decided.content).grants

    @staticmethod
    def _require_decided(is_decided: bool, what: str) -> None:
        # Data that left in a fork of the ledger would not come back when the fork ends.
        if not is_decided:
            raise RefusedError(
                Reason.LEDGER_UNWITNESSED,
                f"too few custodians or witnesses have cosigned {what}",
                next_step="It starts when a deciding set has. See who is missing with `keyquorum cluster status`.",
            )

    def _require_covered(self, owner: str, what: str, issued_at: int) -> None:
        """Either the ledger or this custodian's own list has every revocation since ``issued_at``."""
        covered = self._changes.decided(revocation_lists.COVERED)
        if covered is None or issued_at < int(covered.means):
            # A custodian that came later does not know what owners revoked before its time.
            self._old.require_covered(owner, what, issued_at)


def _revoked(what: str, owner: str, why: str = "was revoked") -> RefusedError:
    return RefusedError(Reason.REVOKED, f"{what} {why}", next_step=f"Ask {owner} to create it again.")


def _not_listed(what: str, owner: str) -> RefusedError:
    return RefusedError(Reason.GRANT, f"the ledger does not list {what}", next_step=f"Ask {owner} to create it again.")
