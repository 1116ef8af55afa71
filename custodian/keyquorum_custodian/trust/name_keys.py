"""Decides who gets the keys that depend on an owner's name alone (docs/spec/transfer.md, "Keys of a name").

Under each name, an epoch belongs to at most one identity: its holder. Only transfers pass it on from there.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.ceremony.states import PLAN_SKEW
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.transfers import recovered, retired, steps_from, transfer_topic, transferred
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_custodian.ledger.changes import Changes
from keyquorum_custodian.trust.added_owners import AddedOwners
from keyquorum_custodian.trust.control import Control, Epoch, not_inherited
from keyquorum_custodian.trust.holders import RequestIdentities, listings, possible_entries
from keyquorum_custodian.trust.owners import Owners

__all__ = ["NameKeys"]

_NO_ONE: Final = ""
"""The holder of an epoch that is in doubt."""


class NameKeys:
    """Identities are fingerprints here. Used from one thread."""

    def __init__(
        self,
        owners: Owners,
        control: Control,
        changes: Changes,
        requests: RequestIdentities,
        added: AddedOwners,
    ) -> None:
        self._owners, self._control, self._changes = owners, control, changes
        self._requests, self._added = requests, added

    def require(self, name: str, epoch: Epoch, *, was_absent: bool = False) -> None:
        """The identity that controls this name may get this epoch's keys. Raises ``POLICY``, ``STORAGE``, and as
        :meth:`Control.identity`."""
        if epoch.policy.canary:
            return
        user = self._control.identity(name).fingerprint
        if self._control.acting_for(name) == name and not self._owners.request_of(name):
            self._added.confirm(name, user)  # this custodian's own admin has given it the name
            return
        made = self._changes.index_of(epoch.certificate_digest) or 0
        # This custodian has not seen when a ceremony without it took place, and a plan can be dated ahead.
        holder = self._holder(name, made, epoch.created_at - (PLAN_SKEW if was_absent else 0))
        if holder is None or holder == user or (epoch.policy.recoverable and self._is_recovered(name, made, user)):
            return
        steps = self._control.steps_between(holder, user)
        # Operators could read any owner's files by giving its name to another identity, also to an earlier one.
        if not steps:
            why = f"another identity {'had' if holder else 'may have had'} the name {name}"
            advice = " If it was this owner's, the custodian's admin runs `keyquorum-custodian owner add`."
            raise not_inherited(name, epoch, why, advice)
        # A new log could have an owner's step in place of the operators' one.
        lost = self._changes.kept(recovered(name).tag, self._changes.decided_size)
        for mark in (*lost, *(mark for step, mark in steps if step.by_operators)):
            self._control.require_recoverable(name, epoch, self._changes.index_of(mark.digest))

    def _holder(self, name: str, made: int, date: int) -> str | None:
        """The holder of the epoch with this leaf and date. None if nothing is known about the name."""
        chains, marks = self._changes.all_of(transferred(name)), listings(name, self._changes)
        heir, added = self._other_heir(name, made, chains), self._added.of(name)
        in_ledger = heir or self._listed(name, made, marks, chains)
        if added is None or date > added.until or in_ledger == added.fingerprint:
            return in_ledger
        if heir and self._changes.at(retired(added.fingerprint).tag, made):
            return heir
        mark = _last_before(marks, made)
        entries = possible_entries(name, added.fingerprint, self._changes, self._requests)
        replaced = [each.request for each in entries if mark and 0 < each.leaf < mark.index]
        if any(map(self._requests.is_known, replaced)):
            return in_ledger
        # An unknown request may have ended the admin's file only here. A late certificate may have been late only here.
        is_in_doubt = replaced or (added.until < MAX_INTEGER and made and self._changes.knows(added.history, made))
        if is_in_doubt and in_ledger is not None and not self._control.leads_to(added.fingerprint, in_ledger):
            return _NO_ONE
        return added.fingerprint

    def _other_heir(self, name: str, leaf: int, chains: list[InForce]) -> str | None:
        """The owner with another name that controlled this one at the leaf."""
        if (chain := _last_before(chains, leaf)) is None:
            return None
        last, _ = steps_from(chain.means, lambda topic: self._changes.at(topic.tag, leaf))[-1]
        return last.heir_fingerprint if last.heir != name else None

    def _listed(self, name: str, leaf: int, marks: list[InForce], chains: list[InForce]) -> str | None:
        """The identity that had the name as its own at the leaf, or else the first one."""
        mark = _last_before(marks, leaf)
        # The step's leaf counts, so that a late one takes no epoch from the first listed owner.
        if mark is None and chains and (not marks or chains[0].index < marks[0].index):
            return (_last_before(chains, leaf) or chains[0]).means
        return self._identity_at(name, mark or marks[0], marks, chains) if marks else None

    def _identity_at(self, name: str, mark: InForce, marks: list[InForce], chains: list[InForce]) -> str:
        """The identity in a mark's request. A board forgets the requests of former members, so it can be unknown."""
        if found := self._in_request(name, mark.means):
            return found
        known = {each.means: self._in_request(name, each.means) for each in marks}
        # A quorum counts an owner's transfer only if the last listed request is the giver's or the heir's.
        for end, giver, heir in sorted(self._owners_steps(name, chains), reverse=True):
            before = _last_before(marks, self._begin(giver))
            if before and all(known[each.means] == heir for each in marks if before.index < each.index < end):
                known[before.means] = known[before.means] or giver
        return known[mark.means]

    def _in_request(self, name: str, request: str) -> str:
        if self._owners.request_of(name) == request:
            return self._owners.fingerprint_in_file(name)
        return self._requests.of(request) if self._requests.is_known(request) else _NO_ONE

    def _owners_steps(self, name: str, chains: list[InForce]) -> set[tuple[int, str, str]]:
        """The leaf, giver and heir of each decided transfer that an owner with this name has signed."""
        found = set()
        for chain in chains:
            giver = chain.means
            for step, mark in steps_from(giver, self._changes.decided):
                if step.owner == name and not step.by_operators:
                    found.add((mark.index, giver, step.heir_fingerprint))
                giver = step.heir_fingerprint
        return found

    def _begin(self, giver: str) -> int:
        """The leaf of the transfer that has retired this identity."""
        signed = self._changes.at(transfer_topic(giver).tag, MAX_INTEGER)
        return 0 if signed is None else signed.index

    def _is_recovered(self, name: str, made: int, user: str) -> bool:
        """Whether the operators have transferred the name after this leaf, in a decided chain to ``user``."""
        chains = (steps_from(each.means, self._changes.decided) for each in self._changes.all_of(transferred(name)))
        return any(
            step.by_operators and step.owner == name and mark.index > made
            for steps in chains
            if steps and steps[-1][0].heir_fingerprint == user
            for step, mark in steps
        )


def _last_before(marks: list[InForce], leaf: int) -> InForce | None:
    return next((each for each in reversed(marks) if each.index < leaf), None)
