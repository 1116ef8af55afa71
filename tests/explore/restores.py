"""Extends the search with honest custodians that lose their disks in turn and are restored from initial backups.

A restored custodian has new keys, which the next roster names. To return, it needs recovery statements of both other
custodians. The honest one states what it knows at any moment, and the coordinator can delay that statement. The
corrupt one states that nothing has happened since the backups.

To bound the search, a custodian here installs, reads and commits in one step.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from keyquorum_core.backup.recovery_statement_checks import Proof
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.parts import SealedPart
from keyquorum_core.ceremony.rebuild import REBUILD_REQUEST_TYPE, RebuildRequest
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity, sign
from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.ceremonies.steps import CeremonyParticipant, Proposed
from tests.explore.histories import Histories, History, newest_roster
from tests.explore.machine import Machine, State
from tests.explore.messages import Move, Written
from tests.explore.search import Joint, Search
from tests.support.ceremonies import order
from tests.support.custodian import Committee
from tests.support.scenes.restoring import approve, back_up, wreck_and_restore

__all__ = ["SearchWithRestores", "after_losses", "replacement", "serving"]


def after_losses(committee: Committee, names: Sequence[str]) -> list[Committee]:
    """Return the committee, and a copy of it after each of ``names`` was restored in turn. All are open."""
    backups = {name: back_up(committee, name) for name in names}
    committee.close()
    rosters = [committee]
    for name in names:
        later = rosters[-1].copy(committee.folder.with_name(f"without-{name}"))
        wreck_and_restore(later, name, backups[name])
        for each in rosters[1:]:
            between = later.directory(name) / "rosters" / f"{each.roster.version}.json"
            between.write_bytes(each.roster_envelope)
        approve(later.open(name))
        later.close()
        rosters.append(later)
    for each in rosters:
        each.open_all()
    return rosters


def serving(
    histories: Histories, machines: Mapping[str, Machine], roster: int, made: Written | None = None
) -> dict[str, State]:
    """Return all custodians' states under that roster, with the restored ones back in service.

    Nothing else has happened since the start, except the ceremony ``made`` under the first roster.
    """
    states = {name: machine.opened[0] for name, machine in machines.items()}
    history = ()
    if made is not None:
        states, history = made.done(machines, states), (made.entry,)
    for number in range(1, roster + 1):
        history = *history, histories.next_roster(history)
        for name, machine in machines.items():
            state = machine.opened[number] if machine.restored == number else states[name]
            states[name] = machine.show(state, number, history, True)
        for name, machine in machines.items():
            if machine.restored == number:
                said = [
                    _recovery_statement(other, states[other.name], name)
                    for other in machines.values()
                    if other is not machine
                ]
                states[name], proof = _vouch(machine, states[name], said)
                assert isinstance(proof, Proof), proof
                states[name] = machine.show(states[name], number, history, True)
    return states


def replacement(
    histories: Histories, machines: Mapping[str, Machine], roster: int, name: str, made: Written, thief: Identity
) -> Iterator[Move]:
    """The operators have a restored custodian get the seeds of an epoch that was made since its backup. ``thief``: the
    identity that it had before."""
    committee = histories.committees[roster]
    certificate = peek_certificate(made.certificate)
    changes = {
        "kind": CeremonyKind.REPLACE,
        "certificate": certificate.digest,
        "target": name,
        "policy": made.plan.policy,
    }
    plan = committee.plan(made.plan.key_id, made.plan.epoch, made.plan.suite, **changes)
    envelope, me = order(committee, plan), plan.ceremony_id

    def propose(custodian: CeremonyParticipant, _: str) -> Proposed:
        try:
            return custodian.propose(envelope, made.certificate)
        except StateError as error:
            if error.reason is not Reason.APPROVAL:
                raise
            custodian.approvals.decide(me, plan.digest, approve=True)
            return custodian.propose(envelope, made.certificate)

    states = serving(histories, machines, roster, made)
    request, gifts = b"", []
    give = Move("give", lambda custodian, _: custodian.give(me, request), frozenset({(name, me, "propose")}))
    for each in (name, *(other for other in machines if other != name)):
        states[each], proposed = machines[each].act(states[each], lambda node: propose(node.ceremonies, ""))
        assert isinstance(proposed, Proposed), proposed
        request = request or proposed.statement
        if each != name:
            _, (statement, sealed) = machines[each].act(states[each], give.to(each))
            gifts.append((statement, SealedPart(each, name, sealed)))
    asked = RebuildRequest(plan.digest, name, RecipientKey.generate().public, int(committee.clock()))
    stolen = sign(thief, REBUILD_REQUEST_TYPE, asked.to_payload())
    given = frozenset((other, me, "give") for other in machines if other != name)
    yield Move("propose", propose, made.answered("confirm"))
    yield Move("cancel", lambda custodian, _: custodian.cancel(me))
    yield give
    yield Move("give to the thief", lambda custodian, _: custodian.give(me, stolen), never=True)
    yield Move("restore", lambda custodian, _: custodian.restore(me, made.certificate, gifts), given)


def _recovery_statement(machine: Machine, state: State, subject: str) -> bytes:
    """What a custodian testifies to one that was restored. All questions have the same nonce."""
    _, answer = machine.act(state, lambda node: node.restoration.testify(subject, bytes(32), {})[0])
    return answer


def _vouch(machine: Machine, state: State, said: Sequence[bytes]) -> tuple[State, object]:
    """A restored custodian asks its question, and gets these answers."""
    return machine.act(state, lambda node: node.restoration.vouch(node.restoration.challenge()[0], said))


class SearchWithRestores(Search):
    """A search with restores. The ``corrupt`` custodian testifies only what it knew at the start."""

    def __init__(
        self,
        histories: Histories,
        honest: Sequence[Machine],
        moves: Mapping[str, Sequence[Move]],
        written: Sequence[Written],
        corrupt: Machine,
    ) -> None:
        super().__init__(histories, honest, moves, written)
        self._corrupt = corrupt
        self._statements: dict[tuple[State, str], bytes] = {}
        self._returned: dict[tuple[State, bytes], State] = {}

    def _showings(self, joint: Joint, machine: Machine, state: State) -> Iterator[tuple[str, int, History, bool]]:
        roster, read, _, is_current = state.view
        for entry in joint.history[len(read) : len(read) + 1] or self._complete_certificates(joint):
            yield f"commits {entry.name}", entry.roster or roster, (*read, entry), True
        if not is_current and not state.waits:
            yield "gets all cosignatures", roster, read, True

    def _events(self, joint: Joint) -> Iterator[tuple[str, Joint]]:
        yield from super()._events(joint)
        newest = newest_roster(joint.history)
        for place, (machine, state) in enumerate(zip(self._honest, joint.states, strict=True)):
            if machine.restored == newest + 1:
                lost = joint._replace(kept=joint.kept | state.answered)
                history = *joint.history, self._histories.next_roster(joint.history)
                restored = machine.show(machine.opened[newest + 1], newest + 1, history, True)
                yield f"{machine.name} loses its disk and is restored", lost.put(place, restored)
            if state.waits:
                for other, theirs in zip(self._honest, joint.states, strict=True):
                    if other is not machine:
                        statement = self._recovery_statement(other, theirs, machine.name)
                        yield f"{other.name} testifies to {machine.name}", joint._replace(statement=statement)
                after = self._return(machine, state, joint.statement)
                if after is not state:
                    yield f"{machine.name} returns", joint.put(place, after)._replace(statement=b"")

    def _recovery_statement(self, machine: Machine, state: State, subject: str) -> bytes:
        if (state, subject) not in self._statements:
            self._statements[state, subject] = _recovery_statement(machine, state, subject)
        return self._statements[state, subject]

    def _return(self, machine: Machine, state: State, statement: bytes) -> State:
        """Try to return a restored custodian to service with this statement, if any, and the corrupt custodian's."""
        if (state, statement) not in self._returned:
            lie = self._recovery_statement(self._corrupt, self._corrupt.opened[state.view.roster], machine.name)
            self._returned[state, statement], _ = _vouch(machine, state, [each for each in (statement, lie) if each])
        return self._returned[state, statement]
