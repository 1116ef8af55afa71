"""A coordinator for custodians in this process, that takes them from one roster or log to the next.

Honest custodians cosign with their own code, so their refusals count. Corrupt ones are only keys.
"""

import dataclasses

from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.entries.successor_ledger import continue_from
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import IndependentWitness, Operator
from keyquorum_custodian.ledger.witness import CosignedNote
from tests.support.custodian import new_roster
from tests.support.ledger import MemoryLog

DAY = 86400
FIVE = (("ch-1", "CH"), ("ch-2", "CH"), ("is-1", "IS"), ("jp-1", "JP"), ("no-1", "NO"))


class Clock:
    now = 1_800_000_000

    def __call__(self):
        return self.now


def add_witness(committee, name="w1"):
    """An independent witness for the next roster. It cosigns where it is named as a key."""
    cosigner = committee.ledger.witnesses[name] = Cosigner.generate(f"{name}.example")
    return IndependentWitness(name, f"https://{name}.example", cosigner.witness_key.pair)


def next_roster(committee, *, entered=True, late_by=0, **changes):
    """Install the next roster at every custodian, and restart them ``late_by`` seconds after it was signed. They are
    shown nothing yet."""
    committee.close()
    new_roster(committee, **changes)
    if late_by:
        committee.clock.now += late_by
    if entered:
        committee.ledger.enter(committee.roster_envelope)
    for name in committee.ids:
        committee.open(name, shown=False)


def successor(committee, /, *cosigners, **changes):
    """The signed roster after the committee's. No custodian installs it."""
    before = committee.roster
    place = {"version": before.version + 1, "previous": before.digest, "first_roster": before.cluster_id}
    return sign_roster(dataclasses.replace(before, **place, **changes), [committee.operator.identity, *cosigners])


def with_other_operators(committee, how):
    """A successor in which the only operator is ``replaced``, ``too few``, or ``enough`` beside a second one."""
    new, (old,) = Identity.generate(), committee.roster.operators
    operators = (Operator(old.name, new.public),) if how == "replaced" else (old, Operator("per", new.public))
    return successor(committee, new, operators=operators, operator_threshold=2 if how == "too few" else 1)


def vouch(committee, honest=None, keys=(), log=None):
    """One round of cosigning among the ``honest`` custodians and these ``keys``. Returns the refusals by custodian."""
    log, refused, notes = log or committee.ledger, {}, []
    witnesses = {name: committee.nodes[name].witness for name in (committee.nodes if honest is None else honest)}
    signed = log.checkpoint()
    for name, witness in witnesses.items():
        try:
            notes.append(signed.with_signatures(*witness.serve(log.update(witness.size), cosign=True)))
        except KeyquorumError as error:
            refused[name] = error
    notes += [log.cosigned(by=[name]) for name in keys]
    vouched = tuple(CosignedNote(each.encode(), ()) for each in notes)
    for witness in witnesses.values():
        witness.update(dataclasses.replace(log.update(witness.size), vouched=vouched))
    return refused


def withhold_decisions(committee):
    """Until their restart, custodians read and cosign, but learn of no decision. A new log can lose only such changes.

    This stands in for a coordinator that passes on too few cosignatures."""
    for node in committee.nodes.values():
        node.reader.settle = lambda: None


def serving(committee, names=None):
    """The custodians for which enough others have vouched, so that they may release."""
    found = set()
    for name in committee.nodes if names is None else names:
        node = committee.nodes[name]
        try:
            node.reader.require_complete()
            node.witness.vouchers.require(int(committee.clock()))
        except KeyquorumError:
            continue
        found.add(name)
    return found


def knowing_decided(committee, content):
    digest = name_of(content).digest
    indexes = {name: node.changes.index_of(digest) for name, node in committee.nodes.items()}
    return {
        n for n, index in indexes.items() if index is not None and index < committee.nodes[n].changes.committed_size
    }


def asked(node, kind):
    return [each for each in node.ceremonies.approvals.pending() if each.kind == kind]


def approve(node, kind):
    (request,) = asked(node, kind)
    node.ceremonies.approvals.decide(request.request_id, request.subject, approve=True)
    return request


def enter_offers(committee, *names):
    for content in dict.fromkeys(c for n in names for offer in committee.nodes[n].changes.offers for c in offer()):
        committee.ledger.enter(content)


def continue_log(committee, last, changes, *, entered=True, **roster):
    """A new log that continues after the checkpoint ``last``, with the old log's ``changes``, by their indexes."""
    old = committee.ledger
    new = committee.ledger = MemoryLog(LogSigner.generate(f"{old.signer.origin}-2"), committee.clock, old.witnesses)
    new.append(continue_from(old.signer.keys, last, int(committee.clock())).to_bytes())
    for index in changes:
        new.contents[new.size] = old.contents[index]
        new.append(old.tail(old.size).leaves[index])
    next_roster(committee, log_key=new.signer.keys, entered=entered and bool(committee.roster.cluster_id), **roster)
