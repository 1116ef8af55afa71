"""A custodian that is far behind skips the old releases, but no change and no run of a grant."""

import asyncio
import hashlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_coordinator.ledger.witnessing.copies import KEPT_LEAVES, Copies
from keyquorum_core.entries.types import Run
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.entry_index import EntryIndex, IndexStatement
from keyquorum_core.ledger.proofs import reader_of
from keyquorum_core.ledger.segments import cut_segment
from keyquorum_custodian.ledger.witness import CheckpointUpdate
from keyquorum_custodian.server.calls.ledger_copies import LedgerCopiesService
from keyquorum_protos.v1 import ledger_copies_pb2 as pb
from tests.support.logs.releases import made, revocation

LATE = "ch-1"


class Scene:
    """The log has a revocation and a run between long gaps. All custodians have accepted it, and read none of that."""

    def __init__(self, folder, gap, newest):
        self.committee = made(folder)
        self.log = log = self.committee.ledger
        self.nodes = self.committee.nodes
        self.first = log.size
        log.fill(gap)
        self.change = log.size
        log.enter(revocation(self.committee))
        log.fill(gap)
        self.run = log.size
        log.append(Run(grant_id="a" * 32, job_id="a" * 26, recipient_sha256="b" * 64, time=int(log.clock())).to_bytes())
        log.fill(gap + newest)
        self.services = {name: LedgerCopiesService(node, None) for name, node in self.nodes.items()}
        self.received = dict.fromkeys(self.nodes, 0)
        for node in self.nodes.values():
            old = node.witness.size
            node.witness.update(CheckpointUpdate(old, log.consistency(old), log.checkpoint().encode()))

    def segment(self, first, end, size):
        return cut_segment(first, self.log._leaves[first:end], size, reader_of(self.log._nodes))

    def link(self, name):
        def call(method):
            async def send(request, timeout):
                self.received[name] += len(getattr(request, "leaves", ()))
                return await getattr(self.services[name], method)(request, None)

            return lambda request, timeout: asyncio.ensure_future(send(request, timeout))

        stub = SimpleNamespace(**{method: call(method) for method in ("Newest", "Keep", "StateIndex", "TakeIndex")})
        return SimpleNamespace(id=name, connections=1, connected=True, ledger_copies=stub)

    async def catch_up(self, *names):
        def awaitable(function):
            async def call(*arguments):
                return function(*arguments)

            return call

        log, links = self.log, {name: self.link(name) for name in self.nodes}
        reads = {"segment": self.segment, "root": log.root, "consistency": log.consistency}
        sequencer = SimpleNamespace(keys=log.signer.keys, **{name: awaitable(read) for name, read in reads.items()})
        contents = awaitable(lambda leaves: list(log.contents.values()) * any(b'"change"' in leaf for leaf in leaves))
        copies = Copies(sequencer, SimpleNamespace(links=links), lambda link: log.size, contents, lambda *_: None)
        for name in names:
            await copies._update(links[name])

    def prefix(self, size, root=None):
        log = self.log
        return pb.TreePrefix(size=size, root=root or log.root(size), accepted=log.size, proof=log.consistency(size))

    def close(self):
        for name, service in self.services.items():
            service.close()
            self.nodes[name].close()


@pytest.mark.slow
async def test_a_late_custodian_gets_the_state_of_the_others_without_the_old_releases(tmp_path, request):
    scene = Scene(tmp_path, 10_000, KEPT_LEAVES)
    request.addfinalizer(scene.close)
    first, second = (name for name in scene.nodes if name != LATE)
    await scene.catch_up(first, second, LATE)
    # The first two have too few signers, so they read everything.
    assert scene.received[first] == scene.received[second] >= scene.log.size - scene.first
    assert scene.received[LATE] <= KEPT_LEAVES + 2
    states = {(node.reader.read, node.changes.history, node.reader.runs.total()) for node in scene.nodes.values()}
    assert states == {(scene.log.size, scene.nodes[first].changes.history, 1)}


async def test_only_the_index_that_a_commit_quorum_has_stated_for_this_tree_lets_a_custodian_skip(tmp_path, request):
    scene = Scene(tmp_path, 5, 5)
    request.addfinalizer(scene.close)
    others, size = [name for name in scene.nodes if name != LATE], scene.log.size - 2
    late, reader = scene.services[LATE], scene.nodes[LATE].reader

    async def refusal(call, request):
        with pytest.raises(KeyquorumError) as caught:
            await call(request, None)
        return caught.value.reason

    def read_from(first):
        segment = scene.segment(first, first + 1, scene.log.size)
        reader.take(segment, segment.verify(scene.log.root()), list(scene.log.contents.values()))
        return reader.read

    assert await refusal(scene.services[others[0]].StateIndex, scene.prefix(size)) is Reason.LEDGER_UNWITNESSED
    await scene.catch_up(*others)
    assert await refusal(scene.services[others[0]].StateIndex, scene.prefix(size, bytes(32))) is Reason.LEDGER_PROOF
    answers = [await scene.services[name].StateIndex(scene.prefix(size), None) for name in others]
    positions, statements = answers[0].positions, [answer.statement for answer in answers]
    index = EntryIndex.parse(size, positions)
    without_change = EntryIndex(size, [position for position in index.positions if position != scene.change])
    forged = replace(IndexStatement.peek(statements[0]), index_sha256=without_change.digest())
    corrupt = scene.nodes[others[0]].identity
    lies = [replace(forged, custodian=name).sign(corrupt) for name in others]
    for prefix, sent, signed, reason in (
        (scene.prefix(size), positions, statements[:1] * 2, Reason.NO_QUORUM),
        (scene.prefix(size), without_change.packed(), statements, Reason.NO_QUORUM),
        (scene.prefix(size), without_change.packed(), lies, Reason.NO_QUORUM),
        (scene.prefix(size + 1), positions, statements, Reason.NO_QUORUM),
        (scene.prefix(size, bytes(32)), positions, statements, Reason.LEDGER_PROOF),
        (scene.prefix(size), positions[8:], statements, Reason.MALFORMED),
    ):
        assert (
            await refusal(late.TakeIndex, pb.TakeIndexRequest(prefix=prefix, positions=sent, statements=signed))
            is reason
        )
    assert read_from(scene.change) == scene.first

    await late.TakeIndex(
        pb.TakeIndexRequest(prefix=scene.prefix(size), positions=positions, statements=statements), None
    )
    tried = scene.run, scene.change, size, scene.run, size + 1, size
    reached = scene.first, scene.change + 1, scene.change + 1, scene.run + 1, scene.run + 1, size + 1
    assert tuple(map(read_from, tried)) == reached


def test_the_signed_bytes_are_those_of_the_specification():
    index = EntryIndex(70_000, [0, 1, 65_536])
    assert index.packed().hex() == "000000000000000000000000000000010000000000010000"
    statement = IndexStatement(
        cluster_id="1" * 64, custodian="ch-1", size=index.size, root="2" * 64, index_sha256=index.digest()
    )
    assert statement.payload_type == "application/vnd.keyquorum.entry-index.v1+json"
    assert statement.payload().decode() == (
        f'{{"cluster_id":"{"1" * 64}","custodian":"ch-1","index_sha256":"{hashlib.sha256(index.packed()).hexdigest()}",'
        f'"root":"{"2" * 64}","size":70000}}'
    )
