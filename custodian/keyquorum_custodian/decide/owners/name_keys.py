"""Decides who gets the keys that are derived from an owner's name alone (docs/spec/transfer.md, "Keys of a name").

Invariants:

- Under each name, an epoch belongs to at most one identity, its *holder*. Only a transfer passes it on.
- An epoch whose holder is in doubt belongs to no one.
- An owner whom this custodian's admin has added gets all epochs of its name.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from keyquorum_core.ceremony.states import PLAN_SKEW
from keyquorum_core.changes.derived_entries import renamed
from keyquorum_core.changes.transfers import recovered, retired, steps_from, transfer_topic, transferred
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_custodian.decide.owners.files import AddedByAdmin, JoinRequests
from keyquorum_custodian.decide.owners.holders import listings, possible_entries
from keyquorum_custodian.decide.owners.names import Names, not_inherited
from keyquorum_custodian.decide.records import Epoch

_NO_ONE: Final = ""
"""The holder of an epoch that is in doubt."""


class _Holding(NamedTuple):
    """From the ledger index ``leaf`` on, the request ``digest`` had the name, or its chain of transfers began at that
    fingerprint.
    """

    leaf: int
    digest: str


@dataclass(frozen=True, slots=True)
class NameKeys:
    """The rule for one view. Identities are fingerprints here."""

    names: Names
    requests: JoinRequests
    added: AddedByAdmin

    def require(self, name: str, epoch: Epoch, *, was_absent: bool = False) -> None:
        """Check that the identity that controls this name may get this epoch's keys.

        Raises ``POLICY``, ``STORAGE``, and as :meth:`Names.identity`.
        """
        if epoch.policy.canary:
            return
        user = self.names.identity(name).fingerprint
        if self.names.acting_for(name) == name and not self.names.files.request_of(name):
            self.added.confirm(name, user)  # this custodian's own admin has given it the name
            return
        epoch_index = self.names.view.log.index_of(epoch.certificate_digest) or 0
        # This custodian has not seen when a ceremony without it took place, and a plan can be dated ahead.
        holder = self._holder(name, epoch_index, epoch.created_at - (PLAN_SKEW if was_absent else 0))
        if (
            holder is None
            or holder == user
            or (epoch.policy.recoverable and self._is_recovered(name, epoch_index, user))
        ):
            return
        steps = self.names.steps_between(holder, user)
        # Operators could read any owner's files by giving its name to another identity, also to an earlier one.
        if not steps:
            why = f"another identity {'had' if holder else 'may have had'} the name {name}"
            advice = " If it was this owner's, the custodian's admin runs `keyquorum-custodian owner add`."
            raise not_inherited(name, epoch, why, advice)
        by_operators = [entry for step, entry in steps if step.by_operators]
        # A new log could have an owner's step in place of the operators' one.
        if (recovery := self.names.view.entry(recovered(name))) is not None and not self.names.view.is_committed(
            recovery
        ):
            by_operators.append(recovery)
        for entry in by_operators:
            self.names.require_recoverable(name, epoch, entry)

    def _holder(self, name: str, epoch_index: int, date: int) -> str | None:
        """Return the holder of the epoch with this ledger index and date, or None if nothing is known about the
        name."""
        chains = self._chains(name)
        listed = [_Holding(entry.index, renamed(name).read(entry)) for entry in listings(self.names.view, name)]
        new_owner = self._other_new_owner(name, epoch_index, chains)
        added = self.added.of(name)
        in_ledger = new_owner or self._listed(name, epoch_index, listed, chains)
        if added is None or date > added.until or in_ledger == added.fingerprint:
            return in_ledger
        if new_owner and self.names.view.before(retired(added.fingerprint), epoch_index):
            return new_owner
        listing = _last_before(listed, epoch_index)
        entries = possible_entries(self.names.view, name, added.fingerprint, self.requests)
        replaced = [holding.request for holding in entries if listing and 0 < holding.leaf < listing.leaf]
        if any(map(self.requests.is_known, replaced)):
            return in_ledger
        # An unknown request may have invalidated the admin's file only at this custodian, and a late certificate may
        # have been late only here.
        is_in_doubt = replaced or (
            added.until < MAX_INTEGER and epoch_index and self.names.view.log.knows(added.history, epoch_index)
        )
        if is_in_doubt and in_ledger is not None and not self.names.leads_to(added.fingerprint, in_ledger):
            return _NO_ONE
        return added.fingerprint

    def _chains(self, name: str) -> list[_Holding]:
        topic = transferred(name)
        return [_Holding(entry.index, topic.read(entry)) for entry in self.names.view.history(topic)]

    def _other_new_owner(self, name: str, leaf: int, chains: list[_Holding]) -> str | None:
        """Return the owner with another name that controlled this name at the ledger index."""
        if (chain := _last_before(chains, leaf)) is None:
            return None
        last, _ = steps_from(chain.digest, lambda topic: self.names.view.before(topic, leaf))[-1]
        return last.heir_fingerprint if last.heir != name else None

    def _listed(self, name: str, leaf: int, listed: list[_Holding], chains: list[_Holding]) -> str | None:
        """Return the identity that had the name as its own at the ledger index, or else its first holder."""
        listing = _last_before(listed, leaf)
        # The transfer's position in the ledger counts, so that a late transfer takes no epoch from the first listed
        # owner.
        if listing is None and chains and (not listed or chains[0].leaf < listed[0].leaf):
            return (_last_before(chains, leaf) or chains[0]).digest
        return self._identity_at(name, listing or listed[0], listed, chains) if listed else None

    def _identity_at(self, name: str, listing: _Holding, listed: list[_Holding], chains: list[_Holding]) -> str:
        """Return the identity in a listed request.

        It can be unknown, because the coordinator forgets the requests of former members.
        """
        if fingerprint := self._in_request(name, listing.digest):
            return fingerprint
        fingerprints = {other.digest: self._in_request(name, other.digest) for other in listed}
        # A quorum counts an owner's transfer only if the last listed request is the previous owner's or the new
        # owner's.
        for end, previous_owner, new_owner in sorted(self._owners_steps(name, chains), reverse=True):
            before = _last_before(listed, self._begin(previous_owner))
            if before and all(
                fingerprints[other.digest] == new_owner for other in listed if before.leaf < other.leaf < end
            ):
                fingerprints[before.digest] = fingerprints[before.digest] or previous_owner
        return fingerprints[listing.digest]

    def _in_request(self, name: str, request: str) -> str:
        if self.names.files.request_of(name) == request:
            return self.names.files.fingerprint_in_file(name)
        return self.requests.of(request) if self.requests.is_known(request) else _NO_ONE

    def _owners_steps(self, name: str, chains: list[_Holding]) -> set[tuple[int, str, str]]:
        """Return the ledger index and both fingerprints of each committed transfer that an owner with this name has
        signed.
        """
        transfers = set()
        for chain in chains:
            previous_owner = chain.digest
            for step, entry in steps_from(previous_owner, self.names.view.committed):
                if step.owner == name and not step.by_operators:
                    transfers.add((entry.index, previous_owner, step.heir_fingerprint))
                previous_owner = step.heir_fingerprint
        return transfers

    def _begin(self, previous_owner: str) -> int:
        """Return the ledger index of the transfer that has retired this identity."""
        transfer = self.names.view.entry(transfer_topic(previous_owner))
        return 0 if transfer is None else transfer.index

    def _is_recovered(self, name: str, epoch_index: int, user: str) -> bool:
        """Return whether the operators have transferred the name after this ledger entry, in a committed chain to
        ``user``.
        """
        chains = (steps_from(chain.digest, self.names.view.committed) for chain in self._chains(name))
        return any(
            step.by_operators and step.owner == name and entry.index > epoch_index
            for steps in chains
            if steps and steps[-1][0].heir_fingerprint == user
            for step, entry in steps
        )


def _last_before(entries: list[_Holding], leaf: int) -> _Holding | None:
    return next((entry for entry in reversed(entries) if entry.leaf < leaf), None)
