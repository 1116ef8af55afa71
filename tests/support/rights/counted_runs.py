"""Runs that a grant counts."""

from dataclasses import replace

from keyquorum_core.datasets.grant import Grant
from keyquorum_core.entries.types import Run
from keyquorum_core.ledger.proofs import reader_of
from keyquorum_core.ledger.segments import cut_segment
from keyquorum_core.release.protocol import ReleaseEntry


def run_of(request):
    leaf, grant = ReleaseEntry.parse(request.leaf), Grant.peek(request.data[0].grant)
    return Run(grant_id=grant.id, job_id=leaf.job_id, recipient_sha256=leaf.recipient_sha256, time=leaf.time)


def show(scene, names=None, cosigners=None, first=0):
    """Shows the ledger from leaf ``first`` on to these custodians, with the cosignatures of ``cosigners``."""
    log = scene.committee.ledger
    for name in names or scene.committee.ids:
        node = scene.committee.nodes[name]
        for cosigned in (None, log.cosigned(by=cosigners)):
            update = log.update(node.witness.size, cosigned=cosigned)
            node.witness.update(replace(update, tail=None) if first else update)
        segment = cut_segment(first, log._leaves[first:], log.size, reader_of(log._nodes))
        node.reader.take(segment, segment.verify(node.witness.root))


def enter(scene, request, **how):
    scene.committee.ledger.append(run_of(request).to_bytes())
    show(scene, **how)
    return request
