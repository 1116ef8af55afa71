"""Releases and revocations on both sides of a continuation."""

from dataclasses import replace

from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.bed.clock import Clock
from tests.support.bed.committee import committee_with_key
from tests.support.logs.documents import Cluster
from tests.support.scenes import gate
from tests.support.scenes.changes import ask
from tests.support.scenes.transitions import DAY, add_witness, next_roster, vouch


def made(tmp_path, *how):
    c = committee_with_key(tmp_path, *how, clock=Clock())
    for node in c.nodes.values():
        DocumentReview(node.config).choose("automatic")
    return c


def revocation(c):
    now, body = int(c.clock()), Cluster.body_revoking(c.owner.identity.public.fingerprint)
    change = Bulletin("demo", "revocations", 1, now, now + 90 * DAY, body, cluster_id=c.roster.cluster_id)
    return sign_bulletin(change, [c.operator.identity])


def outcome(c, change, names=None):
    digest = name_of(change).digest
    return ask(c, (), [digest], names).confirmation(digest, restricts=True)


def request_in(c, log):
    envelope = gate.signed(c)
    request = gate.ReleaseRequest(envelope, b"", c.leaf(envelope, b"").to_bytes())
    return replace(request, inclusion=log.append(request.leaf))


def lines(c, name, log):
    witness = c.nodes[name].witness
    return witness.serve(log.update(witness.size), cosign=True)


def release(c, name, request, log, cosigned):
    node = c.nodes[name]
    try:
        assert node.gate.release(replace(request, update=log.update(node.witness.size, cosigned=cosigned))).sealed
    except KeyquorumError as error:
        return error.reason
    return "released"


def with_witness(tmp_path):
    c = made(tmp_path)
    next_roster(c, witnesses=(add_witness(c),))
    vouch(c, keys=["w1"])
    return c
