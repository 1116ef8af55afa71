"""Decides whether the signer of a data notice was a member of the cluster when the notice entered the ledger.

The signer is an owner, or a person in an owner's team.

Invariants:

- Anyone's notice can protect an epoch from erasure. Only a member's notice can give an epoch up, and so lead to a
  consent to its erasure.
- The views at the notice's ledger entry apply, not the present ones, because a new or restored custodian reads the
  notice much later.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import chain

from keyquorum_core.changes.delegations import Delegation, Delegations, delegations_topic, sealer
from keyquorum_core.changes.derived_entries import first_named, renamed, revoked
from keyquorum_core.changes.owner_value import OwnerValue, ended
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import transferred
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.joining.documents import MEMBERS, listed_owners
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.files import JoinRequests
from keyquorum_custodian.decide.owners.holders import possible_entries
from keyquorum_custodian.decide.views import View


class TeamMembers:
    """Judges past membership. ``require_signer`` raises an error for a fingerprint that may be revoked."""

    def __init__(self, control: NameControl, requests: JoinRequests, require_signer: Callable[[str], None]) -> None:
        self._sources = control.sources
        self._changes = control.sources.log
        self._owners = control.files
        self._control = control
        self._requests = requests
        self._require_signer = require_signer

    def was_member(self, person: Delegate, change: OwnerValue, leaf: int, entered_after: int = 0) -> bool:
        """Return whether this person is known to have been a member when the change entered the ledger at the index
        ``leaf``.
        """
        if self.was_revoked(person.identity, leaf, entered_after):
            return False
        requests = self._requests_at(person.name, leaf)
        # The ledger could lack a list that the admin has installed. Only a newcomer must go by the ledger alone.
        if not entered_after and requests and all(self._is_own(request, person, change, leaf) for request in requests):
            return True
        try:
            known = self._control.person(person.name)
        except KeyquorumError:
            return False
        # This custodian may have read the removal, but not applied it yet.
        if self._is_unlisted(person.name, known, leaf, requests):
            return False
        return known == person.identity

    def was_delegated(self, person: Delegate, change: OwnerValue, leaf: int, entered_after: int) -> bool:
        """Return whether the delegation was still valid at this ledger entry, which came after the unix time
        ``entered_after``.
        """

        def delegation_in(view: View) -> Delegation | None:
            listed = view.entry(delegations_topic(change.owner, change.identity))
            delegation = None if listed is None else Delegations.of(listed.content).find(person.name)
            return None if delegation is None or view.has(ended(change.identity, delegation.id)) else delegation

        delegation, *others = self._sources.views_at(leaf).each(delegation_in)
        # The ledger judges expiry by the time in its entries, which the coordinator chooses.
        return (
            delegation is not None
            and delegation.not_after > entered_after
            and all(other == delegation for other in others)
        )

    def had_left(self, name: str, signer: PublicIdentity, leaf: int, *, is_confirmed: bool) -> bool:
        """Return whether the ledger listed the signer's name before this entry, but did not list the signer at it.

        ``is_confirmed`` says whether this custodian knows the signer as a present or retired holder of the owner's
        ``name``.
        """
        if self._changes.at(transferred(name).tag, leaf) is None:
            return self._was_removed(name, signer, leaf)
        if is_confirmed:  # the list can still have the retired identity
            return False
        return any(self._was_removed(acting_name, signer, leaf) for acting_name in self._control.acting_for(name))

    def _was_removed(self, name: str, signer: PublicIdentity, leaf: int) -> bool:
        if self._changes.at(first_named(name).tag, leaf) is None:
            return False
        requests = self._requests_at(name, leaf)
        with suppress(KeyquorumError):
            if self._owners.identity(name) == signer and not self._is_unlisted(name, signer, leaf, requests):
                return False
        return not all(self._may_be_of(request, name, signer, leaf) for request in requests)

    def _is_unlisted(self, name: str, known: PublicIdentity, leaf: int, requests: set[str]) -> bool:
        """Return whether this owner's file belongs to a request that some list lacked.

        ``requests`` are those that the lists had at the entry.
        """
        if request_in_file := self._owners.request_of(name):
            return bool(requests - {request_in_file})
        entries = self._sources.views().each(
            lambda view: possible_entries(view, name, known.fingerprint, self._requests)
        )
        return any(requests - {holding.request} for holding in chain(*entries) if holding.leaf < leaf)

    def _requests_at(self, name: str, leaf: int) -> set[str]:
        views = self._sources.views_at(leaf)
        if not views.newest.has(Topic(MEMBERS)):
            return set()
        return {
            _request_in(members, name) for members in views.each(lambda view: view.entry(Topic(MEMBERS))) if members
        }

    def _may_be_of(self, request: str, name: str, signer: PublicIdentity, leaf: int) -> bool:
        if not request:
            return False
        # The operators could have given the name to someone else.
        if SHA256_HEX.fullmatch(fingerprint := self._requests.of(request)):
            return fingerprint == signer.fingerprint
        # The coordinator forgets the requests of former members. Then the name must have had no other request.
        view_at_entry = self._sources.views_at(leaf).newest
        return view_at_entry.value(first_named(name)) == request and not view_at_entry.has(renamed(name))

    def was_revoked(self, signer: PublicIdentity, leaf: int, entered_after: int, *, if_unknown: bool = True) -> bool:
        """Return whether the signer counts as revoked at this entry.

        The ledger's own rules miss the revocations that an admin has installed, and those from a lost log.
        """
        try:
            self._require_signer(signer.fingerprint)
        except KeyquorumError as error:
            if error.reason is not Reason.REVOKED and not if_unknown:
                return False
            # The coordinator could enter the change just before a list that the admin has installed long ago. Only a
            # custodian that has never had a current view must judge the past by the order of the entries.
            if entered_after:
                return True
            topic = revoked(signer.fingerprint)
            # The coordinator could enter the change just before a lost revocation is repeated.
            return self._changes.after(topic.tag, leaf) is None or bool(self._sources.views_at(leaf).lost(topic))
        return False

    def _is_own(self, request: str, person: Delegate, change: OwnerValue, leaf: int) -> bool:
        """Return whether the request that had the person's name is the person's."""
        if not self._may_be_of(request, person.name, person.identity, leaf):
            return False
        if SHA256_HEX.fullmatch(self._requests.of(request)):
            return True
        # The person could have got the name from the admin before, and the coordinator could hide the next holder's
        # request.
        trusted = self._changes.after(sealer(change.owner, change.identity, person.identity.fingerprint).tag, -1)
        return trusted is not None and self._changes.at(first_named(person.name).tag, trusted.index) is not None


def _request_in(members: InForce, name: str) -> str:
    """Return the digest of this owner's request in a list of members, or an empty string."""
    try:
        return dict(listed_owners(peek_bulletin(members.content).body)).get(name, "")
    except MalformedError:
        return ""
