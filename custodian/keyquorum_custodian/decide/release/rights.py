"""Decides from its owner's changes whether a grant or a service is in force (docs/spec/changes.md).

Invariants:

- A grant or service is in force while its owner's list contains it, and no derived entry has revoked it. Such a
  revocation is permanent.
- The grants and services of release 0.2 are in no list. They stay in force until they are revoked, provided that the
  custodian knows all revocations since they were signed.
- A transfer revives nothing that any holder of the name has revoked.
- After a restore with missing history, everything that was signed before the loss counts as revoked.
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
    ListedVersion,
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
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import retired
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.grant import REQUEST_SKEW, Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_core.migration import revocation_lists
from keyquorum_core.revocations import Revocations
from keyquorum_core.times import moment
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.names import Names
from keyquorum_custodian.decide.release.custodian_state import OldRevocations
from keyquorum_custodian.decide.views import View


class Rights:
    """Checks grants and services in every view.

    The methods raise :class:`RefusedError`: ``REVOKED``, ``EXPIRED``, ``NOT_YET_VALID``, ``GRANT``, ``STALE`` and
    ``LEDGER_UNWITNESSED``.
    """

    def __init__(self, control: NameControl, old: OldRevocations) -> None:
        self._control = control
        self._old = old

    def require_grant(self, header: DataSetHeader, grant: Grant, now: int) -> None:
        self._control.require(lambda names: self._check_grant(names, header, grant, now), right=f"grant {grant.id}")

    def require_service(self, signed: Manifest, subject: bytes) -> None:
        """Check that the service is in force. ``subject`` is the digest of ``signed``."""
        right = f"service {signed.service.name}"
        self._control.require(lambda names: self._check_service(names, signed, revocation_id(subject)), right=right)

    def passed_on(self, owner: str, tags: Sequence[str], revocations: Revocations) -> str:
        """Return the field ``passed_on`` of a statement, for a question about this owner and these topics.

        It raises no error.
        """
        # A caller could have a thousand lists read for one question.
        if len(tags) != 2:
            return ""
        log = self._control.sources.log
        for list_tag, revocation_tag in permutations(tags):
            if (committed := log.at(list_tag, log.stated_size)) is None:
                continue
            with suppress(KeyquorumError):  # a refusal, or a change of another kind
                value = ServiceValue.of(committed.content)
                # Anyone could take the list's tag from a ledger entry. Only a caller who knows the service has the tag
                # of its revocation.
                service_id = next(
                    (listed_id for listed_id in value.ids if ended(value.identity, listed_id).tag == revocation_tag), ""
                )
                is_its_list = service_topic(value.identity, owner, value.name).tag == list_tag
                if service_id and is_its_list and self._control.is_retired(value.identity):
                    self._require_inherited(owner, value, service_id, revocations)
                    return service_id
        return ""

    def _require_inherited(self, owner: str, value: ServiceValue, service_id: str, revocations: Revocations) -> None:
        # The signer could be a stranger to this name, or a thief.
        self._control.require(lambda names: names.require_signature(owner, value.identity, revocations))
        self._control.require(
            lambda names: _check_service_passed_on(names, owner, value.identity, value.name, service_id)
        )

    # -- one view ------------------------------------------------------------------------------------------------------

    def _check_grant(self, names: Names, header: DataSetHeader, grant: Grant, now: int) -> None:
        view = names.view
        description = header.description
        what = f"grant {grant.id}"
        if names.is_retired(description.owner_identity):
            _check_grant_passed_on(names, header, grant)
        # The coordinator could keep using a grant that has expired or was revoked.
        is_ended = self._is_ended(view, description.owner, description.owner_identity, grant.id, listed=grant.listed)
        grant.require_in_force(now, revoked=is_ended)
        _require_after_loss(view, description.owner, what, grant)
        # A grantee chooses the date of its request's grant. A log that begins before it would count the runs again.
        if grant.runs and now < grant.issued_at:
            step = "Wait until then, and compare the clocks of its signer and the custodian."
            raise RefusedError(Reason.NOT_YET_VALID, f"{what} begins at {moment(grant.issued_at)}", next_step=step)
        topic = data_set_topic(description.owner_identity, description.owner, description.name)
        entry = view.entry(topic)
        listing = None if entry is None else DataSetValue.of(entry.content).find(header.digest)
        # The coordinator could keep a data set that its owner has removed or replaced.
        if entry is not None and listing is None:
            raise _revoked(what, description.owner, f"was revoked when data set {description.name} was removed")
        if listing is not None and any(listed.id == grant.id for listed in listing.grants):
            _check_listed_grant(view, header, grant, listing)
        # The coordinator could use a grant whose change it reported as failed.
        elif grant.listed:
            raise _not_listed(what, description.owner)
        else:
            self._check_unlisted_grant(view, header, grant)

    def _check_unlisted_grant(self, view: View, header: DataSetHeader, grant: Grant) -> None:
        description = header.description
        what = f"grant {grant.id}"
        _require_not_retired(view, description.owner, description.owner_identity, what)
        # Pushing the same data set again must not bring back the grants that its removal has revoked.
        if view.has(replaced(description.owner_identity, description.owner, description.name)):
            raise _revoked(what, description.owner, f"was revoked when data set {description.name} was removed")
        later = granted(description.owner_identity, header.digest, grant.to)
        # The coordinator could choose a wider grant of release 0.2 instead of the newest one.
        if view.has(later) and grant.issued_at <= view.value(later) + REQUEST_SKEW:
            raise _revoked(what, description.owner, "was replaced by a later grant")
        self._require_covered(view, description.owner, what, grant.issued_at)

    def _check_service(self, names: Names, signed: Manifest, service_id: str) -> None:
        view = names.view
        name = signed.service.name
        what = f"service {name}"
        service_key = signed.owner_identity, signed.owner, name
        # The coordinator could keep a service that its owner has revoked.
        if self._is_ended(view, signed.owner, signed.owner_identity, service_id, listed=signed.service.listed):
            raise _revoked(what, signed.owner)
        _require_after_loss(view, signed.owner, what, signed)
        entry = view.entry(service_topic(*service_key))
        if entry is not None and service_id in ServiceValue.of(entry.content).ids:
            # A successor ledger could omit a revocation, and accept a list that the revocation had invalidated.
            if view.has(cleared(*service_key)) and view.value(cleared(*service_key)) != service_topic(
                *service_key
            ).read(entry):
                raise _revoked(what, signed.owner)
        # The coordinator could run a service whose change it reported as failed.
        elif signed.service.listed:
            raise _not_listed(what, signed.owner)
        # The coordinator could hide a service of release 0.2 from its owner.
        elif view.has(withdrawn(*service_key)):
            raise _revoked(what, signed.owner)
        else:
            _require_not_retired(view, signed.owner, signed.owner_identity, what)
            self._require_covered(view, signed.owner, what, signed.issued_at)
        if names.is_retired(signed.owner_identity):
            _check_service_passed_on(names, signed.owner, signed.owner_identity, name, service_id)

    def _is_ended(self, view: View, owner: str, identity: PublicIdentity, right_id: str, *, listed: bool) -> bool:
        topics = ended(identity, right_id), revocation_lists.revoked(owner, right_id, listed=listed)
        return self._old.has(owner, right_id) or any(map(view.has, topics))

    def _require_covered(self, view: View, owner: str, what: str, issued_at: int) -> None:
        """Check that either the ledger or this custodian's own list has every revocation since ``issued_at``."""
        covered = view.committed(revocation_lists.COVERED)
        if covered is None or issued_at < revocation_lists.COVERED.read(covered):
            # A custodian that came later does not know what owners revoked before its time.
            self._old.require_covered(owner, what, issued_at)


def require_sealer(view: View, header: DataSetHeader) -> None:
    """Check that the header's signer is, or once was, a member who may store its owner's data.

    Raises ``DELEGATION``.
    """
    description = header.description
    # Anyone can sign a header that names a team.
    if view.committed(sealer(description.owner, description.owner_identity, header.signer.fingerprint)) is None:
        raise not_a_sealer(description.owner, description.name, header.signer)


def _check_listed_grant(view: View, header: DataSetHeader, grant: Grant, listing: ListedVersion) -> None:
    description = header.description
    what = f"grant {grant.id}"
    # A previous owner could list its grant with false fields, so that its new owner's narrower grant would not replace
    # it.
    if ListedGrant.of(grant) not in listing.grants:
        raise _not_listed(what, description.owner)
    signer = grant.signer or description.owner_identity
    # A new owner could list a retired key's grant, which would outlast its own revocation or its loss of the name.
    if view.value(listed_by(description.owner_identity, grant.id)) not in ("", signer.fingerprint):
        step = f"Ask {description.owner} to create it again."
        raise RefusedError(Reason.GRANT, f"{what} was listed by a new owner that has not signed it", next_step=step)


def _check_grant_passed_on(names: Names, header: DataSetHeader, grant: Grant) -> None:
    """Check that no other holder of the owner's name can have revoked this grant of a retired identity's data."""
    description = header.description
    what = f"grant {grant.id}"
    _require_not_revoked(names, description.owner, grant.id, what)
    for rival, joined in names.rivals(description.owner, grant.signer or description.owner_identity):
        topic = data_set_topic(rival, description.owner, description.name)
        # A transfer could bring back the grants of a data set that was removed or replaced.
        _require_unused(names.view, topic, joined, ended(rival, removal_id(header.digest)), what, description.owner)


def _check_service_passed_on(names: Names, owner: str, signer: PublicIdentity, name: str, service_id: str) -> None:
    """Check that no other holder of the owner's name can have revoked this service of a retired identity."""
    what = f"service {name}"
    _require_not_revoked(names, owner, service_id, what)
    for rival, joined in names.rivals(owner, signer):
        topic = service_topic(rival, owner, name)
        # A transfer could bring back a version that was revoked by its name, or updated.
        _require_unused(names.view, topic, joined, withdrawn(rival, owner, name), what, owner)


def _require_not_revoked(names: Names, owner: str, right_id: str, what: str) -> None:
    # A transfer could bring back what the name's owner has revoked before it inherited.
    if any(names.view.has(ended(holder, right_id)) for holder in names.holders(owner)):
        raise _revoked(what, owner)


def _require_unused(view: View, topic: Topic, joined: int, withdrawal: Topic, what: str, owner: str) -> None:
    """Check that a rival holder has no change in ``topic`` before the ledger index ``joined``, and has not set
    ``withdrawal``.
    """
    # The coordinator could hold a withdrawal back until the transfer is complete, so its position in the ledger proves
    # nothing.
    if view.has(withdrawal):
        raise _revoked(what, owner)
    if view.before(topic, joined):
        name = topic.name.removeprefix(f"{owner}/")
        message = f"{what} was not passed on: another identity of {owner} used the name {name}"
        step = f"Ask {owner} to create it again, or to revoke it."
        # With this target, the status shows a fault, because the revocation may be unintended.
        raise RefusedError(Reason.REVOKED, message, next_step=step, details={"target": "transfer"})


def _require_after_loss(view: View, owner: str, what: str, right: Grant | Manifest) -> None:
    # The right's revocation could be in the part of the ledger that was lost.
    if view.log.lost_before and right.issued_at < view.log.lost_before:
        raise from_lost_history(what, owner, view.log.lost_before)


def _require_not_retired(view: View, owner: str, identity: PublicIdentity, what: str) -> None:
    # Someone who has left could sign a new grant or service in the old format, with an old date.
    if view.has(retired(identity.fingerprint)):
        raise _revoked(what, owner, "is in no list, so it was revoked by the transfer of its owner's name")


def _revoked(what: str, owner: str, why: str = "was revoked") -> RefusedError:
    return RefusedError(Reason.REVOKED, f"{what} {why}", next_step=f"Ask {owner} to create it again.")


def _not_listed(what: str, owner: str) -> RefusedError:
    return RefusedError(Reason.GRANT, f"the ledger does not list {what}", next_step=f"Ask {owner} to create it again.")
