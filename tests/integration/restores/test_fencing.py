"""Custodians and the store turn a replaced coordinator away, and only a takeover replaces one."""

import asyncio
import socket
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from keyquorum_coordinator.backup.create import create_backup
from keyquorum_coordinator.cli import app
from keyquorum_coordinator.storage.index.generations import generation_of
from keyquorum_core.errors import UnavailableError
from keyquorum_core.ledger.tiles import TILE_WIDTH
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.fencing import FencingTerm
from tests.support.restores.copies import job_states, restored_copy, stored_files, submit_and_cancel
from tests.support.restores.ledger import eventually, founded_scene
from tests.support.scenes.coordinator import refusal

pytestmark = pytest.mark.slow

TOOK_OVER = f"this coordinator was replaced: {socket.gethostname()} took over at 20"


@pytest.fixture
async def original(tmp_path):
    async with founded_scene(tmp_path) as scene:
        yield scene


def take_over(scene):
    result = CliRunner().invoke(app, ["take-over", "--dir", str(scene.config.directory)])
    assert result.exit_code == 0, result.output


async def reaches(running, state):
    await eventually(lambda: running.server.confirmation.state == state)


async def test_a_running_coordinator_is_replaced_only_on_command_and_can_take_over_again(original, tmp_path):
    copy = restored_copy(original, tmp_path / "copy")
    async with original.coordinator() as old:
        await original.release(old)
        async with copy.coordinator("standby") as waiting:
            await asyncio.gather(*(link.probe() for link in old.server.fanout.links.values()))
            await eventually(lambda: "was running" in str(waiting.server.confirmation.problem))

    async with copy.coordinator("standby") as new, original.coordinator() as old:
        await original.release(old)
        take_over(copy)
        await reaches(new, "current")
        job = await submit_and_cancel(copy, new)
        await copy.add(new, 1)
        assert await new.server.database.read(generation_of) >= new.server.term.held.number > 0

        with pytest.raises(UnavailableError, match=TOOK_OVER):
            old.server.objects.put("records/late", b"")
        await reaches(old, "standby")
        submission = old.caller("owner", "alice").jobs.Submit(pb.SubmitRequest())
        assert TOOK_OVER in (await refusal(submission)).message

        take_over(original)
        await reaches(old, "current")
        assert (await job_states(old))[job] == "cancelled"
        await original.release(old)
        await new.server.witnesses.show()
        await reaches(new, "standby")
    assert not any(node.witness.alarms() for node in original.committee.nodes.values())


async def test_the_later_of_two_restores_wins_although_a_custodian_and_its_job_database_are_missing(original, tmp_path):
    first, second = (restored_copy(original, tmp_path / name) for name in ("first", "second"))
    async with first.coordinator():
        pass
    await original.servers["ch-1"].stop(0)
    async with second.coordinator():
        pass
    await original.stop_custodians()

    before = stored_files(original)
    for replaced in (original, first):  # they reach no custodian
        async with replaced.coordinator("standby") as running:
            assert TOOK_OVER in running.server.confirmation.problem.message
    assert stored_files(original) == before

    await original.start_custodians()
    for file in second.config.directory.glob(f"{second.config.database}*"):
        file.unlink()
    async with second.coordinator() as running:
        await running.server.catching_up.wait()
        await second.release(running)


async def test_a_replaced_coordinators_backup_leaves_the_store_alone(original, tmp_path):
    copy = restored_copy(original, tmp_path / "copy")
    async with copy.coordinator():
        pass
    before = stored_files(original)
    made = create_backup(original.config, tmp_path / "nightly", "correct horse", 2000)
    assert any(TOOK_OVER in warning for warning in made.warnings)
    assert stored_files(original) == before

    (copy.config.directory / ".term").unlink()  # the database has it too
    made = create_backup(copy.config, tmp_path / "new", "correct horse", 2000)
    assert not any("store" in warning.split() for warning in made.warnings)
    assert stored_files(original) != before


async def test_tiles_in_the_coordinators_folder_are_written_while_the_store_fails(original, tmp_path):
    store = (original.config.directory / "artifacts").rename(tmp_path / "store")
    (store / "term").symlink_to("term")  # each read fails
    original.config = replace(original.config, store=str(store))
    async with original.coordinator() as running:
        await original.add(running, TILE_WIDTH)
        await eventually(lambda: any((original.config.directory / "ledger/tile").rglob("000")))
        assert not running.server.sequencer.tiles_problem


async def test_a_term_that_a_custodian_or_the_store_has_invented_stops_nothing(original, tmp_path):
    absurd = FencingTerm(10**15 - 1, "f" * 16, 1, "nowhere", "0" * 32).encode()
    original.committee.wire.rewrite("LedgerCopies/Newest", lambda answer: setattr(answer, "term", absurd), at="ch-1")
    (original.config.directory / "artifacts/term").write_text(absurd)
    copy = restored_copy(original, tmp_path / "copy")
    async with copy.coordinator() as running:
        await submit_and_cancel(copy, running)
        assert running.server.term.held < FencingTerm.parse(absurd)
