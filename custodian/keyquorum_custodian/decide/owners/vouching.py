"""For which transfers this custodian counts the waiting period, and vouches for its end (docs/spec/transfer.md).

Invariants:

- The ledger alone knows no owners. So a transfer takes effect only when a quorum of custodians has vouched for it.
- A custodian vouches only if it knows both names, the heir has accepted, and no signer is revoked or removed.
- No third identity loses a name by a transfer that it cannot cancel.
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
    """Its checks raise :class:`RefusedError`. ``revocations`` returns those that count now."""

    def __init__(self, control: NameControl, requests: JoinRequests, revocations: Callable[[], Revocations]) -> None:
        self._control = control
        self._files = control.files
        self._sources = control.sources
        self._requests = requests
        self._revocations = revocations

    def check_begin(self, change: Bulletin) -> None:
        """The count may begin."""
        transfer = self._verified(change)
        self.require_credible(transfer)
        self.require_no_listed_third(transfer)

    def check_continue(self, change: Bulletin) -> None:
        """The count so far is still good."""
        transfer = OwnerTransfer.read(change)
        # The heir could wait until the name's next owner has left, and get that owner's keys.
        self.require_no_third(transfer)
        if transfer.heir != transfer.owner:  # otherwise the heir's own request is listed before its keys come
            self.require_no_listed_third(transfer)

    def check_end(self, change: Bulletin) -> None:
        """This custodian may say that the period is over."""
        transfer = self._verified(change)
        revocations = self._revocations()
        # The coordinator could keep a revocation out of the ledger. This custodian's admin can install it by hand.
        revocations.require_standing("owner", transfer.heir_fingerprint)
        if not transfer.by_operators:
            revocations.require_standing("owner", transfer.identity.fingerprint)
        # The name can have got an owner since the count began.
        self.require_no_third(transfer)
        # Each content enters only once, so this custodian's word must not come too early and be void.
        require_accepted(change, self._sources.views().newest.decided)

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
        """This custodian knows the names in a transfer as those of its identities."""
        name = transfer.owner
        known = self._files.in_files()
        # The coordinator holds the key of the drills' owner.
        if self._files.for_drills(name) or self._files.for_drills(transfer.heir):
            raise RefusedError(Reason.CANARY, "an owner for drills can neither give nor inherit a name")
        for other, identity in sorted(known.items()):
            # Under a false name, the real owner would not notice the transfer. An heir would be bound to that name.
            if (named := transfer.names.get(identity.fingerprint, other)) != other:
                raise RefusedError(Reason.UNKNOWN_OWNER, f"this identity is that of {other}, not of {named}")
        # A quorum has vouched for this step in a lost log. No one controls the name until it is repeated.
        if self._is_repeated(transfer):
            return
        # The heir could be a key that no one has admitted.
        if transfer.heir != name and self._control.identity(transfer.heir).fingerprint != transfer.heir_fingerprint:
            raise RefusedError(Reason.UNKNOWN_OWNER, f"{transfer.heir} has another identity")
        if transfer.by_operators:
            self.require_no_third(transfer)
        # Anyone can sign a transfer with its own keys and a known owner's name.
        elif self._control.identity(name) != transfer.identity:
            raise RefusedError(Reason.UNKNOWN_OWNER, f"{name} has another identity")

    def _is_repeated(self, transfer: OwnerTransfer) -> bool:
        topic = retired(transfer.identity.fingerprint)
        marks = self._sources.views().latest.each(lambda view: view.entry(topic))
        return any(mark and topic.read(mark) == transfer.step and self._has_present_quorum(mark) for mark in marks)

    def _has_present_quorum(self, step: InForce) -> bool:
        """Whether a quorum of the present keys has ended the waiting period of this step."""
        roster = self._sources.log.roster
        if roster is None:
            return False
        views = self._sources.views()
        transfer = Waited.read(peek_bulletin(step.content)).change
        # In a fork, replaced keys and corrupt custodians can end a transfer for which no honest one has vouched.
        words = {each.id: Waited(transfer, each.identity.fingerprint).topic for each in roster.custodians}
        # A later fork could add the word of a key whose replacement this custodian has missed.
        said = {name for name, word in words.items() if views.newest.decided(word) or views.lost(word)}
        return roster.quorum_of().is_qualified(said)

    def require_no_third(self, transfer: OwnerTransfer) -> None:
        """No one but the two identities in a transfer controls its name."""
        self._sources.views().latest.require(lambda view: _require_no_third(Names(view, self._files), transfer))

    def require_no_listed_third(self, transfer: OwnerTransfer) -> None:
        """Each listed request with the name of an owner's own transfer is known as the giver's or the heir's. The
        operators' transfer gives only recoverable keys."""
        if not transfer.by_operators:
            self._sources.views(ADMITTED).latest.require(lambda view: self._require_no_listed_third(view, transfer))

    def _require_no_listed_third(self, view: View, transfer: OwnerTransfer) -> None:
        name = transfer.owner
        members = view.last(ADMITTED)
        requests = {request for listed, request in (members.value if members else ()) if listed == name}
        # The name's last request can be listed again without a new mark, so its return would not cancel the transfer.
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
        # The list that has ended the admin's file may have meant someone else, whose request was withheld.
        # A file from the board stays until its removal is accepted, so an undecided one frees no name.
        present = _last_in_file(names, transfer.owner)
    if present is not None and present != transfer.identity and present.fingerprint != transfer.heir_fingerprint:
        raise RefusedError(Reason.UNKNOWN_OWNER, f"{transfer.owner} has another identity")


def _last_in_file(names: Names, name: str) -> PublicIdentity | None:
    """The identity that would control this name if every file counted, and every step in the log were decided."""
    steps = names.steps_of(name)
    heir = names.acting_for(name)
    found = names.files.in_file(heir)
    if found is None or names.is_retired(found):
        return None
    if heir == name:
        return found
    # Steps without a leaf are repeated one by one, so their last heir is no third identity.
    # A later owner can get the heir's name.
    is_heir = all(mark.index for _, mark in steps) and found.fingerprint == steps[-1][0].heir_fingerprint
    return found if is_heir else None
