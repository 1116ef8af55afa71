"""Decides who gets the keys that depend on an owner's name alone (docs/spec/transfer.md, "Keys of a name").

Invariants:

- Under each name, an epoch belongs to at most one identity: its holder. Only transfers pass it on from there.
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


class _Mark(NamedTuple):
    """From this leaf on, a request had the name, or a chain of transfers began at a fingerprint."""

    leaf: int
    digest: str


@dataclass(frozen=True, slots=True)
class NameKeys:
    """The rule for one view. Identities are fingerprints here."""

    names: Names
    requests: JoinRequests
    added: AddedByAdmin

    def require(self, name: str, epoch: Epoch, *, was_absent: bool = False) -> None:
        """The identity that controls this name may get this epoch's keys. Raises ``POLICY``, ``STORAGE``, and as
        :meth:`Names.identity`."""
        if epoch.policy.canary:
            return
        user = self.names.identity(name).fingerprint
        if self.names.acting_for(name) == name and not self.names.files.request_of(name):
            self.added.confirm(name, user)  # this custodian's own admin has given it the name
            return
        made = self.names.view.log.index_of(epoch.certificate_digest) or 0
        # This custodian has not seen when a ceremony without it took place, and a plan can be dated ahead.
        holder = self._holder(name, made, epoch.created_at - (PLAN_SKEW if was_absent else 0))
        if holder is None or holder == user or (epoch.policy.recoverable and self._is_recovered(name, made, user)):
            return
        steps = self.names.steps_between(holder, user)
        # Operators could read any owner's files by giving its name to another identity, also to an earlier one.
        if not steps:
            why = f"another identity {'had' if holder else 'may have had'} the name {name}"
            advice = " If it was this owner's, the custodian's admin runs `keyquorum-custodian owner add`."
            raise not_inherited(name, epoch, why, advice)
        by_operators = [mark for step, mark in steps if step.by_operators]
        # A new log could have an owner's step in place of the operators' one.
        if (last := self.names.view.entry(recovered(name))) is not None and not self.names.view.is_committed(last):
            by_operators.append(last)
        for mark in by_operators:
            self.names.require_recoverable(name, epoch, mark)

    def _holder(self, name: str, made: int, date: int) -> str | None:
        """The holder of the epoch with this leaf and date. None if nothing is known about the name."""
        chains = self._chains(name)
        marks = [_Mark(each.index, renamed(name).read(each)) for each in listings(self.names.view, name)]
        heir = self._other_new_owner(name, made, chains)
        added = self.added.of(name)
        in_ledger = heir or self._listed(name, made, marks, chains)
        if added is None or date > added.until or in_ledger == added.fingerprint:
            return in_ledger
        if heir and self.names.view.before(retired(added.fingerprint), made):
            return heir
        mark = _last_before(marks, made)
        entries = possible_entries(self.names.view, name, added.fingerprint, self.requests)
        replaced = [each.request for each in entries if mark and 0 < each.leaf < mark.leaf]
        if any(map(self.requests.is_known, replaced)):
            return in_ledger
        # An unknown request may have ended the admin's file only here. A late certificate may have been late only here.
        is_in_doubt = replaced or (
            added.until < MAX_INTEGER and made and self.names.view.log.knows(added.history, made)
        )
        if is_in_doubt and in_ledger is not None and not self.names.leads_to(added.fingerprint, in_ledger):
            return _NO_ONE
        return added.fingerprint

    def _chains(self, name: str) -> list[_Mark]:
        topic = transferred(name)
        return [_Mark(each.index, topic.read(each)) for each in self.names.view.history(topic)]

    def _other_new_owner(self, name: str, leaf: int, chains: list[_Mark]) -> str | None:
        """The owner with another name that controlled this one at the leaf."""
        if (chain := _last_before(chains, leaf)) is None:
            return None
        last, _ = steps_from(chain.digest, lambda topic: self.names.view.before(topic, leaf))[-1]
        return last.heir_fingerprint if last.heir != name else None

    def _listed(self, name: str, leaf: int, marks: list[_Mark], chains: list[_Mark]) -> str | None:
        """The identity that had the name as its own at the leaf, or else the first one."""
        mark = _last_before(marks, leaf)
        # The step's leaf counts, so that a late one takes no epoch from the first listed owner.
        if mark is None and chains and (not marks or chains[0].leaf < marks[0].leaf):
            return (_last_before(chains, leaf) or chains[0]).digest
        return self._identity_at(name, mark or marks[0], marks, chains) if marks else None

    def _identity_at(self, name: str, mark: _Mark, marks: list[_Mark], chains: list[_Mark]) -> str:
        """The identity in a mark's request. A board forgets the requests of former members, so it can be unknown."""
        if found := self._in_request(name, mark.digest):
            return found
        known = {each.digest: self._in_request(name, each.digest) for each in marks}
        # A quorum counts an owner's transfer only if the last listed request is the giver's or the heir's.
        for end, giver, heir in sorted(self._owners_steps(name, chains), reverse=True):
            before = _last_before(marks, self._begin(giver))
            if before and all(known[each.digest] == heir for each in marks if before.leaf < each.leaf < end):
                known[before.digest] = known[before.digest] or giver
        return known[mark.digest]

    def _in_request(self, name: str, request: str) -> str:
        if self.names.files.request_of(name) == request:
            return self.names.files.fingerprint_in_file(name)
        return self.requests.of(request) if self.requests.is_known(request) else _NO_ONE

    def _owners_steps(self, name: str, chains: list[_Mark]) -> set[tuple[int, str, str]]:
        """The leaf, giver and heir of each decided transfer that an owner with this name has signed."""
        found = set()
        for chain in chains:
            giver = chain.digest
            for step, mark in steps_from(giver, self.names.view.decided):
                if step.owner == name and not step.by_operators:
                    found.add((mark.index, giver, step.heir_fingerprint))
                giver = step.heir_fingerprint
        return found

    def _begin(self, giver: str) -> int:
        """The leaf of the transfer that has retired this identity."""
        signed = self.names.view.entry(transfer_topic(giver))
        return 0 if signed is None else signed.index

    def _is_recovered(self, name: str, made: int, user: str) -> bool:
        """Whether the operators have transferred the name after this leaf, in a decided chain to ``user``."""
        chains = (steps_from(each.digest, self.names.view.decided) for each in self._chains(name))
        return any(
            step.by_operators and step.owner == name and mark.index > made
            for steps in chains
            if steps and steps[-1][0].heir_fingerprint == user
            for step, mark in steps
        )


def _last_before(marks: list[_Mark], leaf: int) -> _Mark | None:
    return next((each for each in reversed(marks) if each.leaf < leaf), None)
