"""A real worker runs a job of a "2 of 3" epoch with data of a "3 of 5" epoch. Two custodians lie."""

import asyncio
import hashlib
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.keys import KeyRecord, KeyStates
from keyquorum.jobs.methods import job_id_of
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import DataSetHeader, make_header
from keyquorum_core.datasets.parts import DataInput, encode_parts, inputs_digest
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.derivation import encode_contributions
from keyquorum_core.release.protocol import _TERMS, ReleaseEntry, share_info, sign_answer
from keyquorum_custodian.keys.seeds import _contributions as contributions
from keyquorum_gpu_worker.cluster.documents import open_documents
from keyquorum_gpu_worker.sandbox.scratch import choose_base
from keyquorum_gpu_worker.worker import Worker
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import sealing_pb2
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.custodian import Committee
from tests.support.fake_coordinator import share
from tests.support.keys.earlier_quorums import LIARS, bobs_profile, grow, push, with_bob
from tests.support.keys.invented_epochs import agents_config
from tests.support.ledger import MemoryLog

__all__ = ["running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow
LEASE, AGAIN = 30, 3
MAIN = b"import time; time.sleep(600)"


@pytest.fixture(autouse=True)
def short_leases(monkeypatch):
    plan, policy = Committee.plan, KeyPolicy(lease_seconds=LEASE, reattest_seconds=AGAIN)
    monkeypatch.setattr(Committee, "plan", lambda *a, **k: plan(*a, **{"policy": policy, **k}))
    monkeypatch.setattr("tests.support.bed.cluster.KEY_POLICY", policy)


async def test_two_of_five_renew_no_lease_on_data_of_the_present_epoch(scene, tmp_path, monkeypatch):
    c = scene.committee
    await grow(scene)
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        grant = await alice.grant_create(
            "d", to="bob", until="1d", identity=c.folder / "bob.pub.json", unrestricted=True
        )
        folder = job_folder(tmp_path / "job", {"main.py": MAIN})
        with (folder / "job.toml").open("a") as file:
            file.write(f'[data]\n{grant.grant.data_sha256} = "/data/d"\n')
        with pytest.MonkeyPatch.context() as patch:  # bob has changed his own client
            patch.setattr(KeyRecord, "require_rule_of", lambda *_: None)
            first = await bob.key("key-1", 1)
            patch.setattr(bob._session, "newest", AsyncMock(return_value=first))
            patch.setattr(bob._session, "last_newest", lambda _: None)
            patch.setattr(KeyStates, "may_be_presumed", lambda *_: False)
            patch.setattr(bob._session, "require_not_ended", lambda *_: None)
            for name, module in list(sys.modules.items()):  # the coordinator admits it
                if name.startswith("keyquorum_coordinator") and hasattr(module, "is_retired"):
                    monkeypatch.setattr(module, "is_retired", lambda *_: False)
            sent = await bob.submit(folder, key="key-1", classification="personal", regions="CH")
        scratch = tempfile.TemporaryDirectory(dir=choose_base(None))
        await asyncio.to_thread(Path(scratch.name).chmod, 0o755)
        worker = Worker(replace(agents_config(scene, tmp_path / "w"), scratch=Path(scratch.name)))
        await asyncio.to_thread(worker.prepare)
        job = await asyncio.wait_for(worker.claim(job_id_of(sent)), 20)
        b = open_documents(job, c.roster, int(time.time())).binding
        link, seen, renewals, running = worker._connect(), [], [], asyncio.Event()
        unary, once, stream = link.unary, link.once, link.stream

        async def call(honest, method, request, **options):
            if isinstance(request, pb.ReportRequest) and request.state == "running":
                running.set()
            if isinstance(request, sealing_pb2.GetJobDataRequest):
                if not seen:
                    seen.append(await honest(method, request, **options))
                return seen[0]
            return await honest(method, request, **options)

        link.unary = lambda *a, **k: call(unary, *a, **k)
        link.once = lambda *a, **k: call(once, *a, **k)
        task = asyncio.create_task(worker._do(job))
        try:
            await asyncio.wait([task, asyncio.create_task(running.wait())], timeout=120, return_when="FIRST_COMPLETED")
            assert not task.done(), task.result()
            given = seen[0].data[0]
            real = DataSetHeader.open(given.header)
            assert (real.key_id, real.epoch, len(real.entries)) == ("key-1", 2, 10)
            own = RecipientKey.generate()
            to = SealingKey("none", 1, 2**40, (), True, c.roster, [own.public], b"")
            false = make_header(real.description, bytes(32), to, Identity.generate())
            given.header, parts = false.encoded, [false.open_parts({0: own})]

            async def liars(request):
                to = EvidenceDocument.parse(request.evidence).hpke_key
                digests = [hashlib.sha256(x).hexdigest() for x in (to, request.evidence)]
                leaf = ReleaseEntry(
                    b.job_id, b.subject.hex(), *digests, "key-1", 1, int(time.time()), "worker", development=True
                )
                renewals.append(time.time())
                yield pb.AnswerEvent(
                    leaf=leaf.to_bytes(), leaf_proof=MemoryLog(c.log, time.time).shown(leaf.to_bytes())
                )
                for name in LIARS:
                    w, epoch = c.nodes[name].windows.current(), c.nodes[name].epochs.active("key-1", 1)
                    with epoch.lease():
                        plain = _TERMS.pack(LEASE, AGAIN) + encode_contributions(
                            contributions(epoch, b.context(), None)
                        )
                    plain += encode_parts(inputs_digest([DataInput(given.header, given.grant)]), parts)
                    sealed = seal(to, plain, share_info(leaf.hash(), name, to))
                    made = sign_answer(w.answer_key, b.subject, leaf.hash(), name, "key-1", 1, w.number, sealed)
                    yield share(made, w.statement)

            link.stream = lambda m, q, **k: liars(q) if isinstance(q, pb.WorkerReleaseRequest) else stream(m, q, **k)
            await alice.grant_revoke(grant.id)  # it succeeds only if all five confirm
            end = await asyncio.wait_for(task, 120)
            assert renewals
            assert "other keys for the data sets" in end.reason
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            await worker.close()
            scratch.cleanup()
