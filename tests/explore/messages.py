"""Records one complete run of a ceremony, to get all messages that a coordinator can send for it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from keyquorum_core.ceremony import make
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import MAKING
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.ceremonies.steps import CeremonyParticipant
from keyquorum_custodian.node import CustodianNode
from tests.explore.histories import Entry
from tests.explore.machine import Answer, Machine, State
from tests.support.ceremonies import addressed

__all__ = ["Move", "Written", "write_making"]


@dataclass(frozen=True)
class Move:
    """One message to one custodian.

    ``needs`` has the answers that the coordinator needs before it can send the message. If ``never`` is set, the
    message must be refused in every state.
    """

    name: str
    call: Callable[[CeremonyParticipant, str], Any]
    needs: frozenset[Answer] = frozenset()
    never: bool = False

    def to(self, name: str) -> Callable[[CustodianNode], Any]:
        """The call that delivers it to that custodian."""
        return lambda node: self.call(node.ceremonies, name)


@dataclass(frozen=True)
class Written:
    """A *generate* or *rotate* that was once run from end to end: all of its messages, by custodian."""

    plan: CeremonyPlan
    envelope: bytes
    keys: dict[str, bytes]
    shared: dict[str, Any]
    commitments: dict[str, bytes]
    certificate: bytes
    entry: Entry
    """The certificate, as the coordinator can add it to the ledger."""

    @property
    def id(self) -> str:
        return self.plan.ceremony_id

    def answered(self, step: str) -> frozenset[Answer]:
        """Everyone's answers to a step."""
        return frozenset((name, self.id, step) for name in self.keys)

    def moves(self, others: Iterable[Written] = ()) -> Iterator[Move]:
        """Yield the messages that can be sent for this ceremony, including messages of ``others`` in place of its
        own.
        """
        me = self.id
        yield Move("propose", lambda custodian, _: custodian.propose(self.envelope))
        yield Move("cancel", lambda custodian, _: custodian.cancel(me))
        yield from self._later(self, "")
        for other in others:
            yield from self._later(other, f" with {other.plan.epoch}'s")

    def _later(self, of: Written, note: str) -> Iterator[Move]:
        me = self.id
        headers = [each.header for each in of.shared.values()]
        for step, before, call in (
            ("share", "propose", lambda custodian, _: custodian.share(me, list(of.keys.values()))),
            (
                "deliver",
                "share",
                lambda custodian, name: custodian.deliver(me, headers, addressed(of.shared.values(), name)),
            ),
            ("confirm", "deliver", lambda custodian, _: custodian.confirm(me, list(of.commitments.values()))),
            ("activate", "confirm", lambda custodian, _: custodian.activate(me, of.certificate)),
        ):
            yield Move(f"{step}{note}", call, needs=of.answered(before), never=of is not self)

    def done(self, machines: Mapping[str, Machine], states: Mapping[str, State]) -> dict[str, State]:
        """Everyone's state after all of the ceremony."""
        states = dict(states)
        for move in self.moves():
            if move.name == "cancel":
                continue
            for name, machine in machines.items():
                if move.name == "activate":
                    view = states[name].view
                    states[name] = machine.show(states[name], view.roster, (*view.read, self.entry), True)
                states[name], answer = machine.act(states[name], move.to(name))
                assert not isinstance(answer, KeyquorumError), answer
        return states


def write_making(
    machines: Mapping[str, Machine], states: Mapping[str, State], plan: CeremonyPlan, envelope: bytes
) -> Written:
    """Run an honest *generate* or *rotate* once, from these states, and record its messages."""
    assert plan.kind in MAKING
    states = dict(states)

    def all_say(call: Callable[[CeremonyParticipant, str], Any]) -> dict[str, Any]:
        said = {}
        for name, machine in machines.items():
            states[name], said[name] = machine.act(states[name], lambda node, name=name: call(node.ceremonies, name))
            if isinstance(said[name], KeyquorumError):
                raise said[name]
        return said

    me = plan.ceremony_id
    keys = {name: each.statement for name, each in all_say(lambda custodian, _: custodian.propose(envelope)).items()}
    shared = all_say(lambda custodian, _: custodian.share(me, list(keys.values())))
    headers = [each.header for each in shared.values()]
    commitments = all_say(lambda custodian, name: custodian.deliver(me, headers, addressed(shared.values(), name)))
    signed = all_say(lambda custodian, _: custodian.confirm(me, list(commitments.values())))
    certificate = merge(list(signed.values()), max_bytes=make.MAX_CERTIFICATE)
    return Written(plan, envelope, keys, shared, commitments, certificate, Entry(f"epoch {plan.epoch}", (certificate,)))
