"""Decides for which transfers this custodian measures the waiting period, and declares it over (docs/spec/transfer.md).

Invariants:

- The ledger does not know which identity has which name. So a transfer takes effect only when a quorum of custodians
  has vouched for it.
- A custodian vouches only if it knows both names, the new owner has accepted, and no signer is revoked or removed.
- No third identity loses a name through a transfer that it cannot cancel.
"""

from __future__ import annotations

from collections.abc import Callable

from keyquorum_core.changes.derived_entries import first_named, renamed
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.transfers import OwnerTransfer, acceptance_topic, open_transfer, require_accepted, retired
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.files import JoinRequests
from keyquorum_custodian.decide.owners.names import Names
from keyquorum_custodian.decide.views import View


class TransferVouching:
    """The checks raise :class:`RefusedError`. ``revocations`` returns the revocations that apply now."""

    def __init__(self, control: NameControl, requests: JoinRequests, revocations: Callable[[], Revocations]) -> None:
        self._control = control
        self._files = control.files
        self._sources = control.sources
        self._requests = requests
        self._revocations = revocations

    def check_begin(self, change: Bulletin) -> None:
        """Check that the waiting period may begin."""
        transfer = self._verified(change)
        self.require_credible(transfer)
        self.require_no_listed_third(transfer)

    def check_continue(self, change: Bulletin) -> None:
        """Check that the time that has passed so far still counts towards the waiting period."""
        transfer = OwnerTransfer.read(change)
        # The new owner could wait until the name's next owner has left, and get that owner's keys.
        self.require_no_third(transfer)
        if transfer.heir != transfer.owner:  # otherwise the new owner's request is listed before its keys arrive
            self.require_no_listed_third(transfer)

    def check_end(self, change: Bulletin) -> None:
        """Check that this custodian may declare that the waiting period is over."""
        transfer = self._verified(change)
        revocations = self._revocations()
        # The coordinator could keep a revocation out of the ledger. This custodian's admin can install it by hand.
        revocations.require_standing("owner", transfer.heir_fingerprint)
        if not transfer.by_operators:
            revocations.require_standing("owner", transfer.identity.fingerprint)
        # The name may have got an owner since the waiting period began.
        self.require_no_third(transfer)
        # A document can enter the ledger only once, so this custodian's declaration must not come too early and be
        # rejected.
        require_accepted(change, self._sources.views().newest.committed)

    def words(self, change: Bulletin) -> str:
        is_accepted = self._sources.views().newest.has(acceptance_topic(change.digest))
        return OwnerTransfer.read(change).words() + ("" if is_accepted else ", not accepted by the new owner yet")

    def _verified(self, change: Bulletin) -> OwnerTransfer:
        transfer = OwnerTransfer.read(change)
        # The coordinator could let the list of members expire, so that every name looks free.
        self._sources.views(ADMITTED).require(lambda view: view.document(ADMITTED))
        if transfer.by_operators:
            content = self._sources.log.content(change.digest)
            # The coordinator could keep the roster that replaces stolen operators' keys out of the ledger.
            self._sources.roster_views().require(lambda view: open_transfer(content, view.roster))
        return transfer

    def require_credible(self, transfer: OwnerTransfer) -> None:
        """Check that the names in a transfer belong to its identities, as far as this custodian knows."""
        name = transfer.owner
        identities = self._files.in_files()
        # The coordinator holds the key of the drills' owner.
        if self._files.for_drills(name) or self._files.for_drills(transfer.heir):
            raise RefusedError(Reason.CANARY, "an owner for drills can neither give nor inherit a name")
        for other, identity in sorted(identities.items()):
            # Under a false name, the real owner would not notice the transfer. A new owner would be bound to that name.
            if (named := transfer.names.get(identity.fingerprint, other)) != other:
                raise RefusedError(Reason.UNKNOWN_OWNER, f"this identity is that of {other}, not of {named}")
        # A quorum has vouched for this step in a lost log. No one controls the name until it is repeated.
        if self._is_repeated(transfer):
            return
        # The new owner could be a key that no one has admitted.
        if transfer.heir != name and self._control.identity(transfer.heir).fingerprint != transfer.heir_fingerprint:
            raise RefusedError(Reason.UNKNOWN_OWNER, f"{transfer.heir} has another identity")
        if transfer.by_operators:
            self.require_no_third(transfer)
        # Anyone can sign a transfer with its own keys and a known owner's name.
        elif self._control.identity(name) != transfer.identity:
            raise RefusedError(Reason.UNKNOWN_OWNER, f"{name} has another identity")

    def _is_repeated(self, transfer: OwnerTransfer) -> bool:
        topic = retired(transfer.identity.fingerprint)
        entries = self._sources.views().latest.each(lambda view: view.entry(topic))
        return any(
            entry and topic.read(entry) == transfer.step and self._has_present_quorum(entry) for entry in entries
        )

    def _has_present_quorum(self, step: InForce) -> bool:
        """Return whether a quorum of the present keys has ended the waiting period of this step."""
        roster = self._sources.log.roster
        if roster is None:
            return False
        views = self._sources.views()
        transfer = Waited.read(peek_bulletin(step.content)).change
        # In a fork, replaced keys and corrupt custodians can end a transfer for which no honest one has vouched.
        declarations = {
            custodian.id: Waited(transfer, custodian.identity.fingerprint).topic for custodian in roster.custodians
        }
        # A later fork could add the declaration of a key whose replacement this custodian has missed.
        declared_by = {
            name for name, topic in declarations.items() if views.newest.committed(topic) or views.lost(topic)
        }
        return roster.quorum_of().is_qualified(declared_by)

    def require_no_third(self, transfer: OwnerTransfer) -> None:
        """Check that no identity other than the two in the transfer controls its name."""
        self._sources.views().latest.require(lambda view: _require_no_third(Names(view, self._files), transfer))

    def require_no_listed_third(self, transfer: OwnerTransfer) -> None:
        """If the owner has signed the transfer, check that each listed request for its name is known to belong to the
        previous or the new owner. The operators' transfer needs no such check, because it passes on only recoverable
        keys.
        """
        if not transfer.by_operators:
            self._sources.views(ADMITTED).latest.require(lambda view: self._require_no_listed_third(view, transfer))

    def _require_no_listed_third(self, view: View, transfer: OwnerTransfer) -> None:
        name = transfer.owner
        members = view.last(ADMITTED)
        requests = {request for listed, request in (members.value if members else ()) if listed == name}
        # The name's last request can be listed again without a new derived entry, so its return would not cancel the
        # transfer.
        if last := view.value(renamed(name)) or view.value(first_named(name)):
            requests.add(last)
        for request in requests:
            # The coordinator could withhold the present owner's request, and have a former owner give the name away.
            if self._fingerprint_in(name, request) not in (transfer.identity.fingerprint, transfer.heir_fingerprint):
                raise RefusedError(Reason.UNKNOWN_OWNER, f"the last listed {name} may be another identity")

    def _fingerprint_in(self, name: str, request: str) -> str:
        if self._requests.is_known(request):
            return self._requests.of(request)
        if self._files.requests().get(name) == request:
            return self._files.fingerprint_in_file(name)
        return self._requests.by_admin(request)


def _require_no_third(names: Names, transfer: OwnerTransfer) -> None:
    present: PublicIdentity | None
    try:
        present = names.identity(transfer.owner)
    except KeyquorumError:
        # The list that has invalidated the admin's file may have meant someone else, whose request was withheld. A file
        # from a join request stays until its removal is accepted, so a pending removal frees no name.
        present = _last_in_file(names, transfer.owner)
    if present is not None and present != transfer.identity and present.fingerprint != transfer.heir_fingerprint:
        raise RefusedError(Reason.UNKNOWN_OWNER, f"{transfer.owner} has another identity")


def _last_in_file(names: Names, name: str) -> PublicIdentity | None:
    """Return the identity that would control this name if every file were valid, and every step in the log were
    committed.
    """
    steps = names.steps_of(name)
    acting_name = names.acting_for(name)
    identity = names.files.in_file(acting_name)
    if identity is None or names.is_retired(identity):
        return None
    if acting_name == name:
        return identity
    # Steps from a lost log are repeated one by one, so their last new owner is not a third identity. A later owner can
    # get the new owner's name.
    is_new_owner = all(entry.index for _, entry in steps) and identity.fingerprint == steps[-1][0].heir_fingerprint
    return identity if is_new_owner else None
