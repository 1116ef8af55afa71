"""Drills on real custodians: all pass on a sound cluster, fail on a broken one, and touch no other key."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import grpc.aio
import pytest

from keyquorum.admin.policies.sources import SETS, compile_set
from keyquorum.admin.proposals.declaration import read_declaration
from keyquorum_coordinator.admin.drills.engine import DrillEngine
from keyquorum_coordinator.ledger.outbox import request_id
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.drill_report import FULL, KINDS, DrillOutcome, DrillReport
from keyquorum_core.entries.types import DrillEntry, parse_ledger_entry
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_core.joining.fingerprint_phrase import words_of
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_core.policy.lists import LIST_KINDS
from keyquorum_custodian.metrics import CustodianMetrics
from keyquorum_custodian.server.calls.release_stream import Answering
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_protos.v1 import drills_pb2 as pb
from keyquorum_protos.v1.custodian_pb2 import ReleaseRequest
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.rpc.errors import from_rpc_error
from tests.support import policies
from tests.support.scenes.drilling import CANARY, REAL, DrillScene, drill_documents, open_drills
from tests.support.scenes.ledger_log import all_leaves

pytestmark = pytest.mark.slow


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[DrillScene]:
    async with open_drills(tmp_path) as opened:
        yield opened


async def healthy(scene: DrillScene) -> bool:
    """The canary derives alike everywhere, and so does the real key."""
    epoch = (await scene.epochs(CANARY))[0].epoch
    return bool(scene.root(epoch, key_id=CANARY)) and bool(scene.root(1, key_id=REAL))


def outcomes(report: DrillReport) -> dict[str, DrillOutcome]:
    return {part.kind: part.outcome for part in report.parts}


def failures(report: DrillReport) -> list[str]:
    return [
        f"{part.kind}: {each.what}: {each.actual}" for part in report.parts for each in part.checks if not each.passed
    ]


def checklist_policy() -> dict[str, str]:
    page = (Path(__file__).parents[3] / "docs/guides/setup/production.md").read_text()
    declared = page.split("```yaml\n")[1].split("```")[0]
    words = words_of("0" * 64)
    return dict(read_declaration(re.sub(r"WORDS-OF-\S+", words, declared).encode()).policies)


async def install(scene: DrillScene, files: dict[str, str], version: int) -> None:
    """Commit this policy for all nodes, and empty lists."""
    committee, now, cedar = scene.committee, int(time.time()), {"test.cedar": "\n".join(files.values())}
    for node in committee.nodes.values():
        DocumentReview(node.config).choose("automatic")
    bodies = {Topic(kind): {"entries": []} for kind in LIST_KINDS.values()}
    bodies[Topic("policy", "coordinator")] = PolicyBundle.make("coordinator", (), cedar).body()
    for_coordinator = set(bodies)
    bodies[Topic("policy")] = PolicyBundle.make("custodian", committee.ids, cedar).body()
    for topic, body in bodies.items():
        newest = committee.nodes["ch-1"].changes.newest(topic)
        place = {"cluster_id": committee.roster.cluster_id, "replaces": newest.digest if newest else ""}
        document = Bulletin(committee.cluster, topic.kind, version, now - 60, now + 3600, body, **place)
        content = sign_bulletin(document, [committee.operator.identity])
        await scene.running.server.changes.enter(content)
        if topic in for_coordinator:
            replace_file(scene.running.config.directory / f"bulletins/{topic.kind}.json", content)


async def test_drills_pass_with_each_published_policy_unless_a_custodian_has_another(scene: DrillScene) -> None:
    for version, files in enumerate([checklist_policy(), *map(compile_set, SETS)], 2):
        await install(scene, files, version)
        for kind in ("forged-evidence", "rotation"):  # together, they ask the policies all that a full drill asks
            report = await scene.drill(kind)
            assert report.outcome is DrillOutcome.PASSED, (list(files), report.parts[0].cause, failures(report))
    committee, cedar = scene.committee, "\n".join(compile_set("research-open").values())
    about = {"custodians": ["ch-1"], "text": cedar, "version": 9, "cluster_id": committee.roster.cluster_id}
    committee.nodes["ch-1"].bulletins.accept(policies.bundle([committee.operator.identity], **about))
    (failure,) = failures(await scene.drill("rotation"))
    assert "ch-1: POLICY" in failure


async def test_a_full_drill_passes_and_leaves_everything_as_it_was(scene: DrillScene) -> None:
    await install(scene, compile_set("export-controlled"), 2)
    before = scene.root(1, key_id=REAL)
    report = await scene.drill(FULL, documents=drill_documents(scene.committee, scene.keys))
    assert not failures(report)
    assert outcomes(report) == dict.fromkeys(KINDS, DrillOutcome.PASSED)
    assert report.outcome is DrillOutcome.PASSED
    assert all(part.detect_ms is not None and part.recover_ms is not None for part in report.parts)
    assert all(len(part.checks) >= 3 for part in report.parts)
    assert scene.root(1, key_id=REAL) == before
    assert await healthy(scene)
    assert [each.state for each in await scene.epochs(CANARY)].count("active") == 1
    assert not any(node.canary.any for node in scene.committee.nodes.values())
    # The ledger has one leaf about it, by the digest of what was signed.
    await scene.running.server.outbox.settle(request_id(DrillEntry.TYPE, report.drill_id))
    leaves = [parse_ledger_entry(each) for each in all_leaves(scene.running.server.sequencer._ledger)]
    drills = [each for each in leaves if isinstance(each, DrillEntry)]
    assert [(each.drill, each.passed, each.report_sha256) for each in drills] == [(FULL, True, report.digest)]
    records = await scene.drills.kinds()
    assert all(records[kind].passed and records[kind].last_passed for kind in (*KINDS, FULL))


async def test_no_drill_touches_a_key_that_is_not_a_canary(scene: DrillScene, monkeypatch: pytest.MonkeyPatch) -> None:
    driven: list[str] = []
    monkeypatch.setattr(DrillEngine, "_drive", lambda *arguments: driven.append("driven"))
    for kind in (*KINDS, FULL):
        with pytest.raises(RefusedError) as caught:
            await scene.drill(kind, REAL)
        assert (caught.value.reason, driven) == (Reason.CANARY, [])
    assert not await scene.drills.runs()
    # A custodian would not have allowed it either, whatever the coordinator says.
    request = pb.InjectFaultRequest(drill_id="0d" * 16, key_id=REAL, fault="silent", seconds=60)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await scene.running.server.fanout.links["ch-1"].canary.Inject(request)
    assert from_rpc_error(refused.value, "ch-1").reason is Reason.CANARY


async def test_only_the_drills_own_forgeries_are_counted_apart(scene: DrillScene) -> None:
    """Every other forgery must still raise the alert, even if it names the drill's identity and its canary."""
    metrics = CustodianMetrics("ch-1", "CH")
    answering = Answering(scene.committee.nodes["ch-1"], metrics)

    def counter_of(key_id: str, signer: Identity) -> str:
        own = {"owner": scene.keys.name, "owner_identity": signer.public, "key_id": key_id}
        envelope = sign_manifest(replace(scene.committee.manifest(), **own), signer)
        before = totals()
        assert answering.answer(ReleaseRequest(manifest=envelope, leaf=b"{}")).HasField("refusal")
        return " ".join(totals() - before)

    def totals() -> Counter[str]:
        counters = {"real": metrics.refusals, "drill": metrics.drill_refusals}
        samples = ((name, sample) for name, counter in counters.items() for sample in counter.collect()[0].samples)
        return sum((Counter({name: sample.value}) for name, sample in samples if "_total" in sample.name), Counter())

    assert counter_of(CANARY, scene.keys.identity) == "drill"
    assert counter_of(REAL, scene.keys.identity) == "real"
    assert counter_of(CANARY, Identity.generate()) == "real"
