"""Decides which identity controls an owner's name in one view, and what it has inherited (docs/spec/transfer.md).

Invariants:

- A transfer retires an identity permanently, from the ledger entry that completes its waiting period. It names one new
  owner. Such a transfer is a *step* in a chain.
- While a transfer of a name is not committed, no one can act for that name.
- The owner at the end of a chain may decrypt and grant what the earlier identities have sealed under the name. A
  transfer that operators ordered passes on only the epochs that were created after it, and those whose policy says
  ``recoverable``.
- What a retired identity has signed stays in force as long as its new owner is not revoked.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.transfers import (
    CompletedTransfer,
    OwnerTransfer,
    follow,
    retired_error,
    steps_from,
    transfer_topic,
    transferred,
    walk_holders,
    walk_inheritance,
    walk_previous_owners,
)
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.decide.owners.files import OwnerFiles
from keyquorum_custodian.decide.records import Epoch
from keyquorum_custodian.decide.views import View, pending_change

_Steps = Sequence[tuple[CompletedTransfer, InForce]]


@dataclass(frozen=True, slots=True)
class Names:
    """The rules for names in one view.

    The methods raise :class:`RefusedError`, and the errors of :meth:`OwnerFiles.identity`.
    """

    view: View
    files: OwnerFiles

    # -- who has a name ------------------------------------------------------------------------------------------------

    def identity(self, name: str) -> PublicIdentity:
        """Return the only identity that may sign for this name. Raises ``UNKNOWN_OWNER`` and ``LEDGER_UNWITNESSED``."""
        steps = self.steps_of(name)
        self._require_committed(steps)
        last_step = steps[-1][0] if steps else None
        identity = self.person(name if last_step is None else last_step.heir)
        # A later owner can get the new owner's name.
        if last_step is not None and last_step.heir != name and identity.fingerprint != last_step.heir_fingerprint:
            message = f"{name} was transferred to another identity of {last_step.heir}"
            raise RefusedError(
                Reason.UNKNOWN_OWNER, message, expected=last_step.heir_fingerprint, actual=identity.fingerprint
            )
        return identity

    def person(self, name: str) -> PublicIdentity:
        """Return the identity whose own name this is, and never one that has inherited the name.

        Raises ``UNKNOWN_OWNER``.
        """
        identity = self.files.identity(name)
        # Someone who has left still has the old key, and the operators may never remove it.
        if steps := self._steps_from(identity):
            raise retired_error(steps[-1][0])
        return identity

    def acting_for(self, name: str) -> str:
        """Return the own name of the owner that controls this name."""
        steps = self.steps_of(name)
        return steps[-1][0].heir if steps else name

    def awaits_file(self, name: str, identity: PublicIdentity) -> bool:
        """Return whether this identity has inherited the name and keeps it, while the file here still has a retired
        one.
        """
        steps = self.steps_of(name)
        if not steps or (steps[-1][0].heir, steps[-1][0].heir_fingerprint) != (name, identity.fingerprint):
            return False
        self._require_committed(steps)
        in_file = self.files.identity(name)
        return in_file != identity and self.leads_to(in_file.fingerprint, identity.fingerprint)

    # -- what an heir may use ------------------------------------------------------------------------------------------

    def require_owner(self, name: str, identity: PublicIdentity, revocations: Revocations) -> None:
        """Check that what this identity made under this name still has an owner: the identity itself, or its new owner.

        Raises ``UNKNOWN_OWNER``, ``REVOKED`` and ``LEDGER_UNWITNESSED``.
        """
        present = self.identity(name)
        if identity != present:
            steps = self._steps_from(identity)
            # Anyone can make a document with its own keys and a known owner's name.
            if not self.has_held(name, identity) or steps[-1][0].heir_fingerprint != present.fingerprint:
                raise of_another(name, identity, present)
            self._require_committed(steps)
        # A thief of the owner's key could write grants.
        revocations.require_standing("owner", present.fingerprint)

    def require_signature(self, name: str, signer: PublicIdentity, revocations: Revocations) -> None:
        """Check that the grants and services that this identity signed under this name are still valid.

        Raises the errors of :meth:`require_owner`.
        """
        self.require_owner(name, signer, revocations)
        # A thief may have signed them. Only an owner that has signed the transfer itself has vouched for them.
        if any(step.by_operators for step, _ in self._steps_from(signer)):
            revocations.require_standing("owner", signer.fingerprint)

    def require_inherited(self, name: str, earlier: PublicIdentity, user: PublicIdentity, epoch: Epoch) -> None:
        """Check that ``user`` may use what ``earlier`` has sealed to this epoch.

        Raises ``UNKNOWN_OWNER``, ``POLICY``.
        """
        if user == earlier:
            return
        for step, entry in self._steps_from(earlier):
            if step.by_operators:
                self.require_recoverable(name, epoch, entry)
            if step.heir_fingerprint == user.fingerprint:
                return
        # Anyone could ask for another owner's data, or grant it.
        raise of_another(name, earlier, user)

    def require_recoverable(self, name: str, epoch: Epoch, step: InForce) -> None:
        """Check that the operators' transfer with this ledger entry passes this epoch on. Raises ``POLICY``."""
        epoch_index = self.view.log.index_of(epoch.certificate_digest)
        transfer_index = self.view.log.index_of(step.digest)
        is_later = (
            epoch_index is not None and transfer_index is not None and epoch_index > transfer_index
        )  # the earlier identity has never used it
        # Operators could take any owner's data, also after they have changed the key's policy for that.
        if not epoch.policy.recoverable and not is_later:
            raise not_inherited(name, epoch, f"the operators gave the name {name} to another identity")

    def may_seal(self, name: str, owner: PublicIdentity, signer: PublicIdentity) -> bool:
        """Return whether ``signer`` is ``owner``, or has inherited what that identity has sealed under this name."""
        if signer == owner:
            return True
        # An owner that has inherited the name and then lost it could seal new data in the name of the identity before
        # it.
        if self.is_retired(signer) and not self.has_held(name, signer):  # check
            return False
        return self.leads_to(owner.fingerprint, signer.fingerprint)

    # -- chains of transfers -------------------------------------------------------------------------------------------

    def is_retired(self, identity: PublicIdentity) -> bool:
        return bool(self._steps_from(identity))

    def leads_to(self, earlier: str, later: str) -> bool:
        """Return whether the fingerprint ``later`` is ``earlier``, or one of its new owners."""
        return later == earlier or any(step.heir_fingerprint == later for step, _ in self._steps(earlier))

    def has_held(self, name: str, identity: PublicIdentity) -> bool:
        """Return whether this identity had the name, or had inherited it, when it was retired."""
        return bool(follow(walk_inheritance(name, identity.fingerprint), self.view.entry))

    def steps_of(self, name: str) -> _Steps:
        """Return the transfers that lead to the owner that controls this name."""
        first = self.view.value(transferred(name))
        return self._steps(first) if first else []

    def steps_between(self, earlier: str, later: str) -> _Steps:
        """Return the transfers that lead from one fingerprint to another that is not retired, if there are any.

        Raises ``LEDGER_UNWITNESSED``.
        """
        steps = self._steps(earlier) if earlier else []
        if not steps or steps[-1][0].heir_fingerprint != later:
            return []
        self._require_committed(steps)
        return steps

    def chains(self, name: str, heir: str = "") -> list[list[PublicIdentity]]:
        """Return the retired identities in each chain that leads to this fingerprint or the last new owner, the latest
        first.
        """
        return [self._retired_in(chain) for chain in follow(walk_holders(name, heir), self.view.entry)]

    def holders(self, name: str) -> list[PublicIdentity]:
        """Return the identity that controls this name, and the retired ones before it in the name's chains."""
        present = self.identity(name)
        previous_owners = follow(walk_previous_owners(name, present.fingerprint), self.view.entry)
        return [present, *self._retired_in(previous_owners)]

    def rivals(self, name: str, signer: PublicIdentity) -> list[tuple[PublicIdentity, int]]:
        """Return the holders that may have had this name while their revocations did not affect what ``signer`` has
        signed. Each comes with the ledger index at which its chain joined the signer's chain.
        """
        holders = self.holders(name)
        signer_arrivals = self._arrivals(signer)
        since: dict[str, int] = {}
        for holder in holders:
            for step, entry in self._steps_from(holder):
                # The ledger does not show since when an identity has had its own name.
                leaf = 0 if step.heir == name else entry.index
                since[step.heir_fingerprint] = min(leaf, since.get(step.heir_fingerprint, leaf))
        rivals = []
        for holder in holders:
            holder_arrivals = self._arrivals(holder)
            joined = min(
                (
                    max(signer_arrivals[fingerprint], holder_arrivals[fingerprint])
                    for fingerprint in signer_arrivals
                    if fingerprint in holder_arrivals
                ),
                default=MAX_INTEGER,
            )
            if signer.fingerprint not in holder_arrivals and since.get(holder.fingerprint, 0) < joined:
                rivals.append((holder, joined))
        return rivals

    def _arrivals(self, identity: PublicIdentity) -> dict[str, int]:
        """Return the ledger index at which this identity's chain reached each fingerprint.

        A step from a lost log comes last.
        """
        new_owners = {step.heir_fingerprint: entry.index or MAX_INTEGER for step, entry in self._steps_from(identity)}
        return {identity.fingerprint: 0, **new_owners}

    def _retired_in(self, chain: Sequence[str]) -> list[PublicIdentity]:
        transfers = (self.view.entry(transfer_topic(fingerprint)) for fingerprint in chain)
        return [
            OwnerTransfer.read(peek_bulletin(transfer.content)).identity
            for transfer in transfers
            if transfer is not None
        ]

    def _steps_from(self, identity: PublicIdentity) -> _Steps:
        return self._steps(identity.fingerprint)

    def _steps(self, fingerprint: str) -> _Steps:
        return steps_from(fingerprint, self.view.entry)

    def _require_committed(self, steps: _Steps) -> None:
        for step, entry in steps:
            if not self.view.is_committed(entry):
                raise pending_change(f"the transfer of {step.owner}")


def of_another(name: str, identity: PublicIdentity, present: PublicIdentity) -> RefusedError:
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
