"""Restores in which malicious custodians sign false recovery statements."""

from __future__ import annotations

import dataclasses

from keyquorum_core.backup.recovery_statements import RecoveryStatement as Said
from keyquorum_core.backup.recovery_statements import sign_testimony
from tests.support import ceremonies
from tests.support.ceremonies import Make
from tests.support.scenes import transitions
from tests.support.scenes.restoring import wreck_and_restore


def return_among_liars(committee, name, backup=b"", **lies):
    """An honest restore. Each of ``lies`` makes a liar's view from the true one, and is named like that custodian."""
    wreck_and_restore(committee, name, backup)
    if committee.roster.cluster_id:
        committee.ledger.enter(committee.roster_envelope)
    for each in committee.ids:
        committee.open(each, shown=False)
    transitions.vouch(committee)
    node = committee.nodes[name]
    transitions.approve(node, "restore")
    nonce, said = node.restoration.challenge()[0], []
    for author in set(committee.ids) - {name}:
        known = committee.nodes[author].restoration.known(name)
        known = lies.get(author.replace("-", "_"), lambda true: true)(known)
        testimony = Said(author, name, nonce.hex(), int(committee.clock()), False, known)
        said.append(sign_testimony(testimony, committee.nodes[author].keystore.identity()))
    proof = node.restoration.vouch(nonce, said)
    for each in committee.nodes.values():
        if transitions.asked(each, "lost-custodian"):
            transitions.approve(each, "lost-custodian")
    transitions.vouch(committee)
    return proof


def every_epoch(state, at=0):
    def lie(known):
        epochs = {where: dataclasses.replace(each, state=state, retired_at=at) for where, each in known.epochs.items()}
        return dataclasses.replace(known, epochs=epochs)

    return lie


def rotate(committee, **how):
    """Rotates ``key-1``, with the approval of each admin who is asked."""
    make = Make.rotate(committee, "key-1", **how)
    for name in make.present:
        ceremonies.approve(committee, name, make.envelope)
    make.activate()
