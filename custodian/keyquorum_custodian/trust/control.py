"""Decides which identity controls an owner's name, and what it has inherited (docs/spec/transfer.md).

The owners' files say who is known. The ledger says which identities are retired. An identity is retired from the leaf
on that ends its waiting period, and its heir can act once that leaf is decided.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.transfers import (
    Step,
    Transfer,
    acceptance_topic,
    follow,
    require_accepted,
    retired,
    retired_error,
    steps_from,
    transfer_topic,
    transferred,
    walk_givers,
    walk_holders,
    walk_inheritance,
)
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.trust.owners import Owners

__all__ = ["Control", "Epoch", "not_inherited"]

_Steps = Sequence[tuple[Step, InForce]]


class Epoch(Protocol):
    """What an epoch's certificate says."""

    @property
    def key_id(self) -> str: ...
    @property
    def epoch(self) -> int: ...
    @property
    def policy(self) -> KeyPolicy: ...
    @property
    def certificate_digest(self) -> str: ...
    @property
    def created_at(self) -> int: ...


class Control:
    """Used from one thread. Methods raise :class:`RefusedError`, and the errors of :meth:`Owners.identity`."""

    def __init__(self, owners: Owners, changes: Changes, *, with_kept: bool = True) -> None:
        self._owners = owners
        self._changes = changes
        self._with_kept = with_kept
        self._in_log: Control = Control(owners, changes, with_kept=False) if with_kept else self
        """The same rules without the marks that are kept from lost logs. A request needs both to allow it."""

    def _mark(self, topic: Topic) -> InForce | None:
        """A walk follows one mark of each topic. So a kept one hides the log's own here."""
        found = self._changes.newest(topic)
        return next(iter(self._changes.kept(topic.tag, MAX_INTEGER)), found) if self._with_kept else found

    def identity(self, name: str) -> PublicIdentity:
        """The one identity that may sign for this name now. Raises ``UNKNOWN_OWNER`` and ``LEDGER_UNWITNESSED``."""
        steps = self._steps_of(name)
        known = self._at_end_of(name, steps)
        # A kept mark could name a chain that the log has displaced.
        if steps and (in_log := self._at_end_of(name, self._in_log._steps_of(name))) != known:
            raise _of_another(name, known, in_log)
        return known

    def _at_end_of(self, name: str, steps: _Steps) -> PublicIdentity:
        self._require_decided(steps)
        last = steps[-1][0] if steps else None
        known = self.person(name if last is None else last.heir)
        # A later owner can get the heir's name.
        if last is not None and last.heir != name and known.fingerprint != last.heir_fingerprint:
            message = f"{name} was transferred to another identity of {last.heir}"
            raise RefusedError(Reason.UNKNOWN_OWNER, message, expected=last.heir_fingerprint, actual=known.fingerprint)
        return known

    def acting_for(self, name: str) -> str:
        """The own name of the owner that controls this name."""
        steps = self._steps_of(name)
        return steps[-1][0].heir if steps else name

    def all_acting_for(self, name: str) -> set[str]:
        """As :meth:`acting_for`, with and without the kept marks."""
        return {self.acting_for(name), self._in_log.acting_for(name)}

    def person(self, name: str) -> PublicIdentity:
        """The own identity of the owner with this name, and never that of an heir. Raises ``UNKNOWN_OWNER``."""
        known = self._owners.identity(name)
        # Someone who has left still has the old key, and the operators may never remove it.
        if own := self._steps_from(known):
            raise retired_error(own[-1][0])
        return known

    def earlier(self, name: str) -> list[PublicIdentity]:
        """The retired identities that had this name."""
        # A kept mark could name a chain that the log has displaced.
        in_log = {each for chain in self._in_log._chains(name, "") for each in chain}
        return [each for chain in self._chains(name, "") for each in chain if each in in_log]

    def holders(self, name: str) -> list[PublicIdentity]:
        """The identity that controls this name, and the retired ones before it in the name's chains."""
        return list(dict.fromkeys([*self._holders(name), *self._in_log._holders(name)]))

    def _holders(self, name: str) -> list[PublicIdentity]:
        present = self.identity(name)
        givers = follow(walk_givers(name, present.fingerprint), self._mark)
        return [present, *self._retired_in(givers)]

    def rivals(self, name: str, signer: PublicIdentity) -> list[tuple[PublicIdentity, int]]:
        """The holders that could have this name while their commands did not reach what ``signer`` has signed. Each
        comes with the leaf at which its chain has joined the signer's."""
        return list(dict.fromkeys([*self._rivals(name, signer), *self._in_log._rivals(name, signer)]))

    def _rivals(self, name: str, signer: PublicIdentity) -> list[tuple[PublicIdentity, int]]:
        holders, own = self._holders(name), self._arrivals(signer)
        since = dict[str, int]()
        for holder in holders:
            for step, mark in self._steps_from(holder):
                # The ledger does not show since when an identity has had its own name.
                leaf = 0 if step.heir == name else mark.index
                since[step.heir_fingerprint] = min(leaf, since.get(step.heir_fingerprint, leaf))
        found = []
        for holder in holders:
            other = self._arrivals(holder)
            joined = min((max(own[each], other[each]) for each in own if each in other), default=MAX_INTEGER)
            if signer.fingerprint not in other and since.get(holder.fingerprint, 0) < joined:
                found.append((holder, joined))
        return found

    def _arrivals(self, identity: PublicIdentity) -> dict[str, int]:
        """The leaf at which this identity's chain has reached each fingerprint. A kept step comes after all leaves."""
        heirs = {step.heir_fingerprint: mark.index or MAX_INTEGER for step, mark in self._steps_from(identity)}
        return {identity.fingerprint: 0, **heirs}

    def earlier_by_chain(self, name: str, heir: str = "") -> list[list[PublicIdentity]]:
        """The retired identities in each chain that leads to this fingerprint or the last heir, the latest first."""
        chains = self._chains(name, heir)
        return chains + [each for each in self._in_log._chains(name, heir) if each not in chains]

    def _chains(self, name: str, heir: str) -> list[list[PublicIdentity]]:
        return [self._retired_in(each) for each in follow(walk_holders(name, heir), self._mark)]

    def _retired_in(self, chain: Sequence[str]) -> list[PublicIdentity]:
        found = (self._mark(transfer_topic(each)) for each in chain)
        return [Transfer.read(peek_bulletin(each.content)).identity for each in found if each is not None]

    def is_retired(self, identity: PublicIdentity) -> bool:
        return bool(self._steps_from(identity))

    def is_retired_for_good(self, identity: PublicIdentity) -> bool:
        return self._changes.decided(retired(identity.fingerprint)) is not None

    def may_seal(self, name: str, owner: PublicIdentity, signer: PublicIdentity) -> bool:
        """Whether ``signer`` is ``owner``, or has inherited what that identity has sealed under this name."""
        if signer == owner:
            return True
        # An heir that has lost the name could seal new data in the name of the identity before it.
        if self.is_retired(signer) and not self.has_held(name, signer):  # check
            return False
        return self.leads_to(owner.fingerprint, signer.fingerprint)

    def leads_to(self, earlier: str, later: str) -> bool:
        """Whether the fingerprint ``later`` is ``earlier``, or one of its heirs."""
        if later == earlier:
            return True
        views = self._in_log, self  # a kept step gives no right
        return all(later in (step.heir_fingerprint for step, _ in steps_from(earlier, each._mark)) for each in views)

    def has_held(self, name: str, identity: PublicIdentity) -> bool:
        """Whether this identity had the name, or had inherited it, when it was retired."""
        # A log that lacks the transfer still takes the notices of this identity, so a kept mark must only restrict.
        views = self._in_log, self
        return all(follow(walk_inheritance(name, identity.fingerprint), each._mark) for each in views)

    def awaits_file(self, name: str, identity: PublicIdentity) -> bool:
        """Whether this identity has inherited the name and keeps it, while the file here still has a retired one."""
        # A kept mark could name a chain that the log has displaced.
        return self._awaits_file(name, identity) and self._in_log._awaits_file(name, identity)

    def _awaits_file(self, name: str, identity: PublicIdentity) -> bool:
        steps = self._steps_of(name)
        if not steps or (steps[-1][0].heir, steps[-1][0].heir_fingerprint) != (name, identity.fingerprint):
            return False
        self._require_decided(steps)
        known = self._owners.identity(name)
        return known != identity and self.leads_to(known.fingerprint, identity.fingerprint)

    def require_owner(self, name: str, identity: PublicIdentity, revocations: Revocations) -> None:
        """What this identity made under this name still has an owner: the identity itself, or its heir. Raises
        ``UNKNOWN_OWNER``, ``REVOKED`` and ``LEDGER_UNWITNESSED``."""
        present = self.identity(name)
        if identity != present:
            steps = self._steps_from(identity)
            # Anyone can make a document with its own keys and a known owner's name.
            if not self.has_held(name, identity) or steps[-1][0].heir_fingerprint != present.fingerprint:
                raise _of_another(name, identity, present)
            self._require_decided(steps)
        # A thief of the owner's key could write grants.
        revocations.require_standing("owner", present.fingerprint)

    def require_signature(self, name: str, signer: PublicIdentity, revocations: Revocations) -> None:
        """The grants and services that this identity signed under this name count. Raises as :meth:`require_owner`."""
        self.require_owner(name, signer, revocations)
        # A thief may have signed them. Only an owner that has handed them over itself has answered for them.
        if any(step.by_operators for step, _ in self._steps_from(signer)):
            revocations.require_standing("owner", signer.fingerprint)

    def require_inherited(self, name: str, earlier: PublicIdentity, user: PublicIdentity, epoch: Epoch) -> None:
        """``user`` may use what ``earlier`` has sealed to this epoch. Raises ``UNKNOWN_OWNER``, ``POLICY``."""
        if user == earlier:
            return
        for step, mark in self._steps_from(earlier):
            if step.by_operators:
                self.require_recoverable(name, epoch, self._changes.index_of(mark.digest))
            if step.heir_fingerprint == user.fingerprint:
                return
        # Anyone could ask for another owner's data, or grant it.
        raise _of_another(name, earlier, user)

    def steps_between(self, earlier: str, later: str) -> _Steps:
        """The transfers that lead from one fingerprint to another that is not retired, if there are any. Raises
        ``LEDGER_UNWITNESSED``."""
        steps = steps_from(earlier, self._mark) if earlier else []
        if not steps or steps[-1][0].heir_fingerprint != later:
            return []
        self._require_decided(steps)
        return steps

    def is_closed_to(self, name: str, fingerprint: str) -> bool:
        """Whether an owner with another name has inherited this one for good, and not from this identity."""
        first = self._changes.decided(transferred(name))
        steps = [] if first is None else steps_from(first.means, self._changes.decided)
        if not steps or steps[-1][0].heir == name:
            return False
        own = steps_from(fingerprint, self._changes.decided)
        return not own or own[-1][0].heir_fingerprint != steps[-1][0].heir_fingerprint

    def require_credible(self, transfer: Transfer) -> None:
        """This custodian can vouch for the names in a transfer. The ledger alone knows no owners."""
        name, names, known = transfer.owner, transfer.names, self._owners.in_files()
        # The coordinator holds the key of the drills' owner.
        if self._owners.for_drills(name) or self._owners.for_drills(transfer.heir):
            raise RefusedError(Reason.CANARY, "an owner for drills can neither give nor inherit a name")
        for other, identity in sorted(known.items()):
            # Under a false name, the real owner would not notice the transfer. An heir would be bound to that name.
            if (named := names.get(identity.fingerprint, other)) != other:
                raise RefusedError(Reason.UNKNOWN_OWNER, f"this identity is that of {other}, not of {named}")
        # A quorum has vouched for this step in a lost log. No one controls the name until it is repeated.
        if self._is_repeated(transfer):
            return
        # The heir could be a key that no one has admitted.
        if transfer.heir != name and self.identity(transfer.heir).fingerprint != transfer.heir_fingerprint:
            raise RefusedError(Reason.UNKNOWN_OWNER, f"{transfer.heir} has another identity")
        if transfer.by_operators:
            self.require_no_third(transfer)
        # Anyone can sign a transfer with its own keys and a known owner's name.
        elif self.identity(name) != transfer.identity:
            raise RefusedError(Reason.UNKNOWN_OWNER, f"{name} has another identity")

    def _is_repeated(self, transfer: Transfer) -> bool:
        step = Step(transfer.owner, transfer.heir, transfer.heir_fingerprint, transfer.by_operators)
        marks = self._changes.restricting(retired(transfer.identity.fingerprint))
        return any(each.means == str(step) and self._has_present_quorum(each) for each in marks)

    def _has_present_quorum(self, step: InForce) -> bool:
        """Whether a quorum of the present keys has ended the waiting period of this step."""
        roster, transfer = self._changes.roster, Waited.read(peek_bulletin(step.content)).change
        if roster is None:
            return False
        # In a fork, replaced keys and corrupt custodians can end a transfer for which no honest one has vouched.
        words = {each.id: Waited(transfer, each.identity.fingerprint) for each in roster.custodians}
        return roster.quorum_of().is_qualified({name for name, word in words.items() if self._is_settled(word.topic)})

    def _is_settled(self, word: Topic) -> bool:
        # A later fork could add the word of a key whose replacement this custodian has missed.
        return bool(self._changes.decided(word) or self._changes.kept(word.tag, self._changes.decided_size))

    def is_accepted(self, transfer: Bulletin) -> bool:
        """Whether the heir's acceptance of this transfer is in the ledger."""
        return self._changes.newest(acceptance_topic(transfer.digest)) is not None

    def require_accepted(self, transfer: Bulletin) -> None:
        """The heir's acceptance of this transfer is decided. Raises ``STATE``."""
        require_accepted(transfer, self._changes.decided)

    def require_no_third(self, transfer: Transfer) -> None:
        """No one but the two identities in a transfer controls its name."""
        self._require_no_third(transfer)
        # A kept transfer leaves the name without an owner here, although the log has one.
        self._in_log._require_no_third(transfer)

    def _require_no_third(self, transfer: Transfer) -> None:
        try:
            present = self.identity(transfer.owner)
        except KeyquorumError:
            # The list that has ended the admin's file may have meant someone else, whose request was withheld.
            # A file from the board stays until its removal is accepted, so an undecided one frees no name.
            added = self._last_in_file(transfer.owner)
            if added is None:
                return  # the owner is gone
            present = added
        # That owner would lose its name by a transfer that it cannot cancel.
        if present != transfer.identity and present.fingerprint != transfer.heir_fingerprint:
            raise RefusedError(Reason.UNKNOWN_OWNER, f"{transfer.owner} has another identity")

    def _last_in_file(self, name: str) -> PublicIdentity | None:
        """The identity that would control this name if every file counted, and every step in this log were decided."""
        # Kept steps are repeated one by one, so the last heir of a kept chain is no third identity.
        heir = name if self._with_kept else self.acting_for(name)
        found = self._owners.in_file(heir)
        if found is None or self.is_retired(found) or self.acting_for(name) != heir:
            return None
        # A later owner can get the heir's name.
        if heir != name and found.fingerprint != self._steps_of(name)[-1][0].heir_fingerprint:
            return None
        return found

    def _steps_from(self, identity: PublicIdentity) -> _Steps:
        return steps_from(identity.fingerprint, self._mark)

    def _steps_of(self, name: str) -> _Steps:
        first = self._mark(transferred(name))
        return [] if first is None else steps_from(first.means, self._mark)

    def _require_decided(self, steps: _Steps) -> None:
        for step, mark in steps:
            # Data that left in a fork of the ledger would not come back when the fork ends. A kept mark has the index
            # 0: the word that set it can be valid in the new log without completing the transfer.
            if not 0 < mark.index < self._changes.stated_size:
                raise RefusedError(
                    Reason.LEDGER_UNWITNESSED,
                    f"too few custodians or witnesses have cosigned the transfer of {step.owner}",
                    next_step="It counts when a deciding set has. See who is missing with `keyquorum cluster status`.",
                )

    def require_recoverable(self, name: str, epoch: Epoch, given: int | None) -> None:
        """The operators' step in the leaf ``given`` passes this epoch on. Raises ``POLICY``."""
        made = self._changes.index_of(epoch.certificate_digest)
        is_later = made is not None and given is not None and made > given  # the earlier identity has never used it
        # Operators could take any owner's data, also after they have changed the key's policy for that.
        if not epoch.policy.recoverable and not is_later:
            raise not_inherited(name, epoch, f"the operators gave the name {name} to another identity")


def _of_another(name: str, identity: PublicIdentity, present: PublicIdentity) -> RefusedError:
    return RefusedError(
        Reason.UNKNOWN_OWNER,
        f"this belongs to another identity of {name}",
        expected=present.fingerprint[:16],
        actual=identity.fingerprint[:16],
        next_step="Only a transfer passes it on; see `keyquorum identity transfer --help`.",
    )


def not_inherited(name: str, epoch: Epoch, why: str, advice: str = "") -> RefusedError:
    allowed = "Operators can transfer it" if epoch.policy.recoverable else "Its policy lets only that owner transfer it"
    return RefusedError(
        Reason.POLICY,
        f"{why}, and what {name} had under key {epoch.key_id} epoch {epoch.epoch} was not passed on",
        next_step=f"{allowed}. For new data, ask an operator to run `keyquorum key rotate {epoch.key_id}`.{advice}",
    )
