"""A coordinator that was restored from an old backup: it never forks the ledger, and gets lost leaves back."""

from __future__ import annotations

import asyncio
import shutil
import threading
import time
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from sqlalchemy import select

from keyquorum_coordinator import migrations
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.outbox import find_request_ids
from keyquorum_coordinator.ledger.restoring import recovery
from keyquorum_coordinator.ledger.restoring.confirmation import NewestLogCheck
from keyquorum_coordinator.ledger.restoring.newest_file import read_newest
from keyquorum_coordinator.ledger.restoring.successor_ledger import continue_log
from keyquorum_coordinator.ledger.setup import open_log, restore_entries
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_core.changes.delegations import Delegations
from keyquorum_core.entries.successor_ledger import follow_successor_ledger
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_core.ledger.log_keys import SignedCheckpoint, bare, open_checkpoint
from keyquorum_core.ledger.notes import MAX_SIGNATURES, NoteSignature
from keyquorum_core.ledger.replay import plan
from keyquorum_custodian.ledger.witness import CheckpointUpdate
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.ledger_copies_pb2 import ReadResponse
from tests.support.bed.committee import found_committee
from tests.support.custodian import new_roster
from tests.support.restores.ledger import Scene, eventually, founded_scene
from tests.support.scenes.changes import owners_change
from tests.support.scenes.coordinator import make_folder, refusal, write_roster
from tests.support.scenes.ledger_log import all_leaves, leaf

pytestmark = pytest.mark.slow
on_both_databases = pytest.mark.parametrize("scene", ["sqlite", "postgresql"], indirect=True)


@pytest.fixture
async def scene(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Scene]:
    server = request.getfixturevalue("server") if getattr(request, "param", "") == "postgresql" else None
    async with founded_scene(tmp_path, server) as copy:
        yield copy


@pytest.mark.sampled(1)
@on_both_databases
async def test_lost_leaves_come_back_from_custodians(scene: Scene) -> None:
    for lost in (1, 5, 500):
        backup = scene.dump()
        async with scene.coordinator() as running:
            await scene.add(running, lost)
            await scene.release(running)
            await scene.add(running, 1)
            before = all_leaves(running.server.sequencer._ledger)
        scene.restore(backup)
        async with scene.coordinator() as running:
            await scene.release(running)
            after = all_leaves(running.server.sequencer._ledger)
        assert after[: len(before)] == before
        assert len(set(after)) == len(after), "no leaf is written twice"


async def test_custodians_keep_the_leaves_that_come_with_checkpoints(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = scene.dump()
    async with scene.coordinator() as running:
        await scene.add(running, 1)
        monkeypatch.setattr(running.server.witnesses.copies, "_attempt", AsyncMock())  # it sends no more copies
        await scene.release(running)
        await scene.add(running, 3)
        before = all_leaves(running.server.sequencer._ledger)
    scene.restore(backup)
    async with scene.coordinator() as running:
        assert all_leaves(running.server.sequencer._ledger)[: len(before)] == before


@pytest.mark.sampled(1)
@on_both_databases
async def test_without_copies_it_writes_nothing_until_an_auditor_has_one(scene: Scene, tmp_path: Path) -> None:
    backup = scene.dump()
    async with scene.coordinator() as running:
        await scene.add(running, 5)
        ledger = running.server.sequencer._ledger
        newest = ledger.latest.checkpoint
        for name in plan(0, newest.size):
            file = tmp_path / "copy" / name.path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(ledger.tile(name))
        (tmp_path / "copy" / "checkpoint").write_bytes(ledger.latest.encode())
    scene.restore(backup)
    scene.forget_copies()
    async with scene.coordinator("behind") as running:
        alice = running.caller("owner", "alice")
        old = running.server.sequencer.latest.checkpoint.size
        manifest = sign_manifest(scene.committee.manifest("key-1"), scene.committee.owner.identity)
        refused = await refusal(alice.jobs.Submit(pb.SubmitRequest(manifest=manifest)))
        assert (refused.reason, refused.retry_after) == (Reason.LEDGER_ROLLBACK, 1), "a client waits at first"
        health = await health_pb2_grpc.HealthStub(alice.channel).Check(health_pb2.HealthCheckRequest())
        assert health.status == health_pb2.HealthCheckResponse.NOT_SERVING
        ledger = (await alice.cluster.Status(pb.ClusterStatusRequest())).ledger
        assert (ledger.state, ledger.size, ledger.newest_size) == ("behind", old, newest.size)
        assert list(ledger.newest_by) == sorted(f"demo/{name}" for name in scene.committee.ids)
        assert "restore" in ledger.problem
        assert running.server.sequencer.latest.checkpoint.size == old

        jobs = Database(make_engine(scene.config.database_url))
        signed, added = await asyncio.to_thread(
            restore_entries, scene.config, str(tmp_path / "copy"), lambda leaves: find_request_ids(jobs, leaves)
        )
        jobs.close()
        assert (signed.checkpoint, added) == (newest, newest.size - old)
        await eventually(lambda: running.server.confirmation.state == "current")
        await scene.release(running)


@pytest.mark.sampled(1)
@on_both_databases
async def test_a_backup_from_before_a_wrong_stored_leaf_gets_the_signed_one_from_custodians(scene: Scene) -> None:
    backup = scene.dump()
    async with scene.coordinator() as running:
        await scene.add(running, 5)
        before = all_leaves(running.server.sequencer._ledger)
    scene.store_another_leaf(len(before) - 2)
    scene.restore(backup)
    async with scene.coordinator() as running:
        await scene.release(running)
        assert all_leaves(running.server.sequencer._ledger)[: len(before)] == before


@pytest.mark.sampled(1)
@on_both_databases
async def test_a_stopped_coordinator_no_longer_uses_its_stores(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """A connection that stays open prevents a copy of the database, or keeps data out of it."""
    began, ended = threading.Event(), threading.Event()

    def slowly() -> str:
        began.set()
        time.sleep(1)
        ended.set()
        return ""

    async with scene.coordinator() as running:
        monkeypatch.setattr(running.server.sequencer._ledger, "server", slowly)
        await eventually(began.is_set)
    assert ended.is_set()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("damage", ["lost leaves", "another leaf than the signed one"])
@on_both_databases
async def test_a_continuation_releases_keys_again(scene: Scene, damage: str) -> None:
    backup = scene.dump()
    async with scene.coordinator() as running:
        await scene.release(running)
        await scene.add(running, 5)
        seen = running.server.sequencer.latest.checkpoint
        await eventually(lambda: running.server.sequencer.witnessed.checkpoint == seen)
    scene.forget_copies()
    if damage == "lost leaves":
        scene.restore(backup)
        async with scene.coordinator("behind"):
            pass
    else:
        scene.store_another_leaf(seen.size - 2)
    database = scene.postgres.database() if scene.postgres is not None else ""
    jobs = Database(make_engine(scene.config.database_url))
    made = continue_log(scene.config, jobs, now=int(scene.committee.clock()), database=database)
    jobs.close()
    assert made.last.checkpoint == seen
    assert len({line.name for line in made.last.note.signatures}) > 1, "cosigned"

    await scene.stop_custodians()
    new_roster(scene.committee, log_key=made.keys)
    scene.config = load_config(scene.config.directory)
    write_roster(scene.config, scene.committee.roster, scene.committee.operator.identity)
    await scene.start_custodians()
    async with scene.coordinator() as running:
        await scene.release(running)
        first = all_leaves(running.server.sequencer._ledger)[0]
        assert follow_successor_ledger(first, seen).size == seen.size


@pytest.mark.sampled(1)
@on_both_databases
async def test_a_log_that_lacks_nothing_is_not_continued(scene: Scene) -> None:
    jobs = Database(make_engine(scene.config.database_url))
    with pytest.raises(StateError, match="lost no entries"):
        continue_log(scene.config, jobs, now=1)
    jobs.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("origin", ["other/ledger-3", "other/ledger-2", "demo/ledger-2"])
def test_a_continuation_never_takes_the_files_of_an_earlier_log(tmp_path: Path, origin: str) -> None:
    config = make_folder(tmp_path / "coordinator", found_committee(tmp_path / "custodians"))
    jobs = Database(make_engine(config.database_url))
    migrations.upgrade(jobs.engine)
    for name in ("demo/ledger-2", "demo/ledger-3"):
        config = continue_log(config, jobs, now=1, origin=name, anyway=True).config
    with pytest.raises(StateError, match="another log"):
        continue_log(config, jobs, now=1, origin=origin, anyway=True)
    jobs.close()
    assert load_config(config.directory).log_key == config.log_key


def test_an_interrupted_continuation_goes_on(tmp_path: Path) -> None:
    config = make_folder(tmp_path / "coordinator", found_committee(tmp_path / "custodians"))
    jobs = Database(make_engine(config.database_url))
    migrations.upgrade(jobs.engine)
    first, again = (continue_log(config, jobs, now=now, anyway=True) for now in (1, 2))
    jobs.close()
    assert (again.keys, again.leaves) == (first.keys, first.leaves)


def filled(signed: SignedCheckpoint, name: str) -> bytes:
    """The note with so many invented lines of this name that no cosignature fits."""
    lines = (NoteSignature(name, number.to_bytes(4), b"invented") for number in range(MAX_SIGNATURES - 2))
    return bare(signed).with_signatures(*lines).encode()


async def test_custodians_answer_after_a_coordinator_has_sent_a_full_note(scene: Scene) -> None:
    async with scene.coordinator() as running:
        await scene.add(running, 3)
    with closing(open_log(scene.config)) as log:
        log.add([(b"last", leaf(3))])
        for node in scene.committee.nodes.values():
            old, note = node.witness.size, filled(log.latest, log.keys.origin)
            node.witness.update(CheckpointUpdate(old, log.consistency(old, log.size), note))
    async with scene.coordinator() as running:
        await scene.release(running)


async def test_one_custodian_cannot_stop_a_restore_with_a_full_note(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = scene.dump()
    async with scene.coordinator() as running:
        await scene.add(running, 3)
        keys = running.server.sequencer.keys
    scene.restore(backup)
    liar = scene.committee.nodes["ch-1"].witness
    note = filled(open_checkpoint(liar.newest(liar.log), keys), "another")
    monkeypatch.setattr(liar, "newest", lambda _: note)
    decide = NewestLogCheck._decide

    async def with_all_answers(self: NewestLogCheck, server: str) -> bool:
        return len(self._known) == len(scene.committee.ids) and await decide(self, server)

    monkeypatch.setattr(NewestLogCheck, "_decide", with_all_answers)
    async with scene.coordinator() as running:
        await scene.release(running)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["invented names", "false signatures"])
async def test_one_custodian_cannot_say_who_has_accepted_a_checkpoint(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, lie: str
) -> None:
    backup, trust = scene.dump(), scene.committee.roster.log_trust()
    async with scene.coordinator() as running:
        await scene.add(running, 3)
    scene.restore(backup)
    monkeypatch.setattr(recovery.Recovery, "run", AsyncMock(return_value=False))
    lines = [NoteSignature(f"a{number}", bytes(4), b"invented") for number in range(7)]
    if lie == "false signatures":
        lines = [NoteSignature(key.name, key.key_id, bytes(72)) for keys in trust.witnesses.values() for key in keys]
    liar = scene.committee.nodes["ch-1"].witness
    note = bare(trust.open(liar.newest(liar.log))).with_signatures(*lines).encode()
    monkeypatch.setattr(liar, "newest", lambda _: note)
    decide = NewestLogCheck._decide

    async def with_all_answers(self: NewestLogCheck, server: str) -> bool:
        return len(self._known) == len(scene.committee.ids) and await decide(self, server)

    monkeypatch.setattr(NewestLogCheck, "_decide", with_all_answers)
    honest = set(scene.committee.ids) - {"ch-1"}
    async with scene.coordinator("behind") as running:
        assert set(running.server.confirmation.report().newest_by) == {f"demo/{name}" for name in honest}
    kept = read_newest(scene.config.directory, trust.log)
    assert trust.look(kept, now=int(time.time())).current.keys() == honest


async def test_one_custodian_cannot_fill_the_memory_with_copies(tmp_path: Path) -> None:
    config = make_folder(tmp_path / "coordinator", found_committee(tmp_path / "custodians"))
    liar, count = AsyncMock(id="liar"), 200
    liar.ledger_copies.Read.return_value = Mock(leaves=[bytes(1 << 20)])
    with closing(open_log(config)) as log:
        restoring = recovery.Recovery(log, lambda found: [None] * len(found))
        target = Mock(checkpoint=Mock(size=count, root=bytes(32)))
        assert not await restoring.run(target, [recovery.CopyHolder(liar, 0, count)])
    assert liar.ledger_copies.Read.call_count <= 65


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", [b"{}", bytes(70_000)], ids=["small", "huge"])
async def test_one_custodian_cannot_hold_up_the_lost_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lie: bytes
) -> None:
    config = make_folder(tmp_path / "coordinator", found_committee(tmp_path / "custodians"))
    shutil.copytree(config.directory, tmp_path / "backup")
    leaves = [leaf(number) for number in range(100)]
    whole, behind = open_log(config), open_log(load_config(tmp_path / "backup"))
    whole.add([(b"%d" % number, each) for number, each in enumerate(leaves)])

    async def slowly(*_: object, **__: object) -> ReadResponse:
        await asyncio.sleep(0.05)
        return ReadResponse(leaves=[lie])

    liar, honest = AsyncMock(id="liar"), AsyncMock(id="honest")
    liar.ledger_copies.Read.side_effect = slowly if lie == b"{}" else [ReadResponse(leaves=[lie] * 100)]
    honest.ledger_copies.Read.return_value = ReadResponse(leaves=leaves)
    monkeypatch.setattr(recovery, "_ANSWER_SECONDS", 0.2)
    holders = [recovery.CopyHolder(each, 0, 100) for each in (liar, honest)]
    assert await recovery.Recovery(behind, lambda found: [None] * len(found)).run(whole.latest, holders)
    assert liar.ledger_copies.Read.call_count < 100
    whole.close()
    behind.close()


async def test_without_custodians_it_is_reached_but_writes_nothing(scene: Scene) -> None:
    await scene.stop_custodians()
    async with scene.coordinator("asking") as running:
        status = await running.caller("owner", "alice").cluster.Status(pb.ClusterStatusRequest())
        assert status.ledger.state == "asking"
        assert all(name in status.ledger.problem for name in scene.committee.ids)
        await scene.start_custodians()
        await eventually(lambda: running.server.confirmation.state == "current")
        await scene.release(running)


def test_a_log_opens_read_only_while_it_is_unconfirmed(tmp_path: Path) -> None:
    committee = found_committee(tmp_path / "custodians")
    log = open_log(make_folder(tmp_path / "coordinator", committee), unconfirmed=True)
    assert (log.size, log.gap, log.confirmed) == (0, None, False)
    log.close()


async def test_the_changes_of_lost_leaves_come_back_without_a_request(scene: Scene) -> None:
    owner, backup = scene.committee.owner, scene.dump()
    team = Delegations(owner=owner.name, identity=owner.identity.public)
    content = owners_change(scene.committee, owner.identity, team)
    async with scene.coordinator() as running:
        await running.server.changes.enter(content)
        await scene.add(running, 1)
    scene.restore(backup)
    async with scene.coordinator() as running:
        read = running.server.database.run_read
        await eventually(lambda: content in read(lambda session: session.scalars(select(ChangeRow.content)).all()))
