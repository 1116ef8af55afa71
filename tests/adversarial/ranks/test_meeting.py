"""Ranks with a hostile coordinator between them. Their network is a record of what it would be told."""

import asyncio
import io
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.jobs.outcomes.logs import NEXT_ATTEMPT, RanksLogReader
from keyquorum_coordinator.jobs.dispatching.causes import Cause, cause_of
from keyquorum_core.datasets.review import HeldEnd
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.live_artifacts import seal_piece
from keyquorum_core.job.ranks import Attempt, Card, RankNote
from keyquorum_core.release.protocol import LeaseTerms
from keyquorum_gpu_worker.jobs.attempt.ranks import live_artifacts, meeting
from keyquorum_gpu_worker.jobs.attempt.ranks.execution import RankExecution
from keyquorum_gpu_worker.jobs.attempt.snapshot import FilesChangedError
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_gpu_worker.lease import QuorumLease
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.jobs.meeting import (
    DOCUMENTS,
    JOB,
    JOB_KEY,
    LEASE,
    Board,
    Network,
    Rank,
    at_work,
    key_of,
    until,
    verdicts,
)
from tests.support.scenes.witness_scene import QUORUM


@asynccontextmanager
async def running(board):
    async with at_work(Rank(board, "0"), Rank(board, "1")) as ranks:
        await until(lambda: all(each.meeting.leased for each in ranks))
        for each in ranks:
            each.meeting.running = True
        yield ranks


@pytest.fixture(autouse=True)
def _network(monkeypatch):
    monkeypatch.setattr(meeting, "Network", Network)


async def test_each_attempt_has_one_new_key():
    first, second = [await verdicts(Rank(board, "0"), Rank(board, "1")) for board in (Board(), Board())]
    assert first[0] == first[1] != second[0] == second[1]
    assert len(first[0]) == 32


async def test_ranks_agree_although_a_custodian_gave_one_of_them_another_key():
    board = Board()
    deceived = Rank(board, "1", lambda ranks: [replace(key_of(ranks, "lie"), key_check=bytes(16)), key_of(ranks)])
    first, second = await verdicts(Rank(board, "0"), deceived)
    assert (first, len(first)) == (second, 32)


async def test_no_worker_is_blamed_when_a_custodian_keeps_the_ranks_from_agreeing():
    board = Board()
    ranks = Rank(board, "0"), Rank(board, "1", lambda ranks: [key_of(ranks, "lie")])
    assert await verdicts(*ranks) == [Reason.BINDING] * 2
    assert {cause_of(each.lease.why, {}, QUORUM, valid=True, reachable=True)[0] for each in ranks} == {Cause.CLUSTER}


async def test_two_machines_with_one_rank_do_not_both_join():
    board = Board()
    found = await verdicts(Rank(board, "0"), Rank(board, "1"), Rank(board, "1b"))
    assert (found[0], found[2]) == (found[1], Reason.BINDING)


async def test_each_of_two_machines_with_one_rank_sees_its_own_card():
    board = Board(lambda seat, said: [said[0], board.said[seat]] if seat == "1b" else said)
    found = await verdicts(Rank(board, "0"), Rank(board, "1"), Rank(board, "1b"))
    assert (found[0], found[2]) == (found[1], Reason.BINDING)


@pytest.mark.parametrize("change", [{"public_key": bytes(32)}, {"endpoint": "198.51.100.1:1"}])
async def test_the_coordinator_cannot_change_a_key_or_an_address(change):
    def lie(seat, said):
        if seat == "0" and said[1].card:
            said[1].card = replace(Card.parse(said[1].card), **change).payload()
        return said

    board = Board(lie)
    assert await verdicts(Rank(board, "0"), Rank(board, "1")) == [Reason.BINDING] * 2


@pytest.mark.parametrize("lie", [lambda said: said[::-1], lambda said: [said[0]] * 2, lambda said: [*said, *said]])
async def test_the_coordinator_cannot_swap_or_repeat_ranks(lie):
    board = Board(lambda seat, said: lie(said))
    assert await verdicts(Rank(board, "0"), Rank(board, "1")) == [Reason.BINDING] * 2


async def test_ranks_with_different_grants_do_not_join():
    board = Board()
    assert await verdicts(Rank(board, "0", inputs=b"limits"), Rank(board, "1", inputs=b"none")) == [Reason.BINDING] * 2


@pytest.mark.parametrize(
    "key",
    [
        pytest.param(lambda ranks: JOB_KEY, id="the job's owner"),
        pytest.param(lambda ranks: DerivedKey(bytes(32), bytes(32), b""), id="the coordinator"),
        pytest.param(lambda ranks: key_of(ranks, "another job"), id="a worker of another job"),
        pytest.param(lambda ranks: key_of(["ab" * 32, ranks[1]]), id="a rank of an earlier attempt"),
    ],
)
async def test_no_one_joins_without_the_key_of_the_attempt(key):
    board = Board()
    assert (await verdicts(Rank(board, "0"), Rank(board, "1", lambda ranks: [key(ranks)])))[0] is Reason.BINDING


async def test_the_card_and_notes_of_an_earlier_attempt_are_refused():
    old = Board()
    await verdicts(Rank(old, "0"), Rank(old, "1"))
    assert await verdicts(Rank(Board(lambda seat, said: [said[0], old.said["1"]]), "0")) == [Reason.BINDING]


def test_the_note_of_one_rank_does_not_pass_as_that_of_another():
    card = Card("ab" * 32, bytes(32), "192.0.2.1:1")
    attempt = Attempt.of(JOB, [card, card], b"", JOB_KEY)
    with pytest.raises(RefusedError):
        attempt.open(1, attempt.seal(0, RankNote(1, (0, 0), 0)))


@pytest.mark.slow
async def test_a_rank_stops_when_the_lease_of_another_ends_although_the_coordinator_hides_it():
    board = Board()
    async with running(board) as (first, second):
        held = pb.RankSaid.FromString(board.said["1"].SerializeToString())
        board.lie = lambda seat, said: [said[0], held] if seat == "0" else said
        first.lease.renew(QuorumLease(LEASE - 1, LeaseTerms(LEASE, 1)))
        board.now = LEASE + 1
        await until(lambda: first.lease.over)
        assert "rank 1 has not shown that it still has a lease" in first.lease.why.message
        assert second.lease.over


@pytest.mark.slow
async def test_a_late_note_does_not_extend_the_time():
    board = Board()
    async with running(board) as (first, second):
        board.lie = lambda seat, said: [said[0], pb.RankSaid()] if seat == "0" else [pb.RankSaid(), said[1]]
        first.meeting.running = False
        before = list(board.said["1"].notes)
        second.meeting.tell(stage=1)
        await until(lambda: board.said["1"].notes != before)
        late = pb.RankSaid.FromString(board.said["1"].SerializeToString())
        first.lease.renew(QuorumLease(LEASE - 1, LeaseTerms(LEASE, 1)))
        board.now, board.lie = LEASE + 1, lambda seat, said: [said[0], late]
        await until(lambda: any(note.stage for note in first.meeting.notes))
        assert not first.meeting.leased


@pytest.mark.slow
async def test_renewed_leases_keep_the_ranks_running():
    board = Board()
    async with running(board) as ranks:
        board.now = LEASE - 1
        for each in ranks:
            each.lease.renew(QuorumLease(board.now, LeaseTerms(LEASE, 1)))

        def renewed(rank):
            rank.meeting.tell()  # notes are due by a clock that stands still here
            return min(rank.meeting._leased_until.values()) > LEASE + 1

        await until(lambda: set(map(renewed, ranks)) == {True})
        board.now = LEASE + 1
        assert [(each.meeting.leased, each.lease.over) for each in ranks] == [(True, False)] * 2


@pytest.mark.slow
async def test_a_rank_that_can_no_longer_read_notes_ends_its_lease():
    board = Board()
    async with running(board) as (first, _):
        board.lie = lambda seat, said: said[2]
        await asyncio.wait_for(until(lambda: first.lease.over), 10)
        assert first.lease.why.reason is Reason.UNAVAILABLE


@pytest.mark.slow
async def test_a_broken_link_ends_the_attempt():
    async with running(Board()) as (first, _):
        first.meeting.network.why = "nothing from rank 1"
        await until(lambda: first.lease.over)
        assert first.lease.why.reason is Reason.UNAVAILABLE


@pytest.mark.slow
@pytest.mark.parametrize("restricted", [False, True])
async def test_a_grant_withholds_which_ranks_were_silent(restricted):
    async with running(Board()) as (first, _):
        first.around.log_bytes, first.around.waits = 1 << 20, lambda *_: None
        RankExecution(
            first.meeting, first.around, DOCUMENTS, *[None] * 6, SimpleNamespace(restricted=restricted, reviewers=())
        )
        first.meeting.network.why = "nothing from rank 1"
        await until(lambda: first.lease.over)
        assert ("rank 1" in str(first.lease.why)) is not restricted


# -- checkpoints -------------------------------------------------------------------------------------------------------


@pytest.fixture
def store(monkeypatch):
    stored = {}

    async def upload(link, job, kind, file, size, sha256, **_):
        file.seek(0)
        stored[kind] = file.read()

    async def download_through(link, job, kind, size, sha256, consume, **_):
        return await asyncio.to_thread(consume, io.BytesIO(stored[kind]))

    monkeypatch.setattr("keyquorum_gpu_worker.jobs.attempt.checkpoints.upload", upload)
    monkeypatch.setattr(live_artifacts, "download_through", download_through)
    return stored


def checkpoints_of(ranks, root):
    made = []
    for number, each in enumerate(ranks):
        folder = SimpleNamespace(path=root / str(number), checkpoint=root / str(number) / "checkpoint")
        folder.checkpoint.mkdir(parents=True)
        made.append(
            live_artifacts._RankCheckpoints(each.around, DOCUMENTS, JOB_KEY, folder, lambda text: None, each.meeting)
        )
    return made


def state_of(root, rank):
    return root / str(rank) / "checkpoint" / "state"


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("offered", "expected"),
    [
        (("b a", "b a"), "2"),
        (("b a", "a b"), None),  # the coordinator mixes two checkpoints
        (("b a", "- a"), "1"),  # a rank was lost while it stored the second
        (("b a", ""), None),
    ],
)
async def test_all_ranks_continue_from_the_same_checkpoint_or_from_none(tmp_path, store, offered, expected):
    async with running(Board()) as ranks:
        saving = checkpoints_of(ranks, tmp_path / "first")
        for step in "12":
            for rank in (0, 1):
                state_of(tmp_path / "first", rank).write_text(step * (rank + 1))
            assert await asyncio.gather(*(each._save_once(tmp_path) for each in saving)) == [True, True]

    def states(rank):
        suffix = "1" * rank
        names = offered[rank].split()
        return [pb.ArtifactState(kind=f"ckpt-{each.replace('-', 'b')}{suffix}", complete=each != "-") for each in names]

    async with running(Board()) as ranks:
        restoring = checkpoints_of(ranks, tmp_path)
        await asyncio.gather(*(each.restore(states(rank), None) for rank, each in enumerate(restoring)))
    found = [state_of(tmp_path, rank).read_text() if state_of(tmp_path, rank).exists() else None for rank in (0, 1)]
    assert found == [expected, expected and expected * 2]


@pytest.mark.slow
async def test_no_checkpoint_counts_if_a_folder_changes_after_it_was_listed(tmp_path, store):
    async with running(Board()) as ranks:
        first, second = checkpoints_of(ranks, tmp_path)
        look = second._look

        def look_and_change():
            listing = look()
            state_of(tmp_path, 1).write_text("the next step")
            return listing

        second._look = look_and_change
        ended = await asyncio.gather(first._save_once(tmp_path), second._save_once(tmp_path), return_exceptions=True)
    assert [type(each) for each in ended] == [FilesChangedError] * 2
    assert (first._kept, second._kept) == ("", "")


# -- logs --------------------------------------------------------------------------------------------------------------


def test_a_job_cannot_write_in_the_name_of_another_rank_and_pieces_give_the_whole():
    log = b"one\n[rank 0] two\n\nthree"
    for room in range(70):
        lines = live_artifacts.Lines(1, room)
        pieces, whole = (
            b"".join(lines.marked(log[at : at + 3]) for at in range(0, 30, 3)),
            live_artifacts.Lines(1, room).whole(log),
        )
        assert whole.startswith(pieces)
        assert all(line.startswith(b"[rank 1] ") for line in whole.splitlines())


def test_the_owner_gets_whole_lines_and_refuses_a_live_log_that_was_not_signed():
    key, (zero, one, again) = bytes(32), ("00" * 32, "11" * 32, "22" * 32)
    reader = RanksLogReader(JOB)

    def take(signer, offset, text):
        return reader.take(
            key, pb.LogPiece(signer=signer, offset=offset, content=seal_piece(key, JOB, signer, offset, text))
        )

    assert take(zero, 0, b"[rank 0] a") == b""
    assert take(one, 0, b"[rank 1] b\n[rank 1] c") == b"[rank 1] b\n"
    assert take(again, 0, b"[rank 0] d\n") == b"[rank 0] a\n[rank 1] c\n" + NEXT_ATTEMPT + b"[rank 0] d\n"
    assert reader.finish([again, "33" * 32], b"[rank 0] d\n[rank 0] e\n[rank 1] f\n") == b"[rank 0] e\n[rank 1] f\n"
    with pytest.raises(RefusedError, match="differs"):
        reader.finish([again], b"[rank 0] other\n")


@pytest.mark.slow
async def test_a_rank_that_hears_late_of_the_start_passes_on_no_log_that_a_grant_withholds():
    board = Board()
    async with running(board) as (first, second):
        first.around.log_bytes, first.around.waits = 1 << 20, lambda *_: None
        limited = SimpleNamespace(granted=True, restricted=True, reviewers=())
        execution = RankExecution(first.meeting, first.around, DOCUMENTS, *[None] * 6, limited)
        execution._parts.fetch_expiries = lambda: pytest.fail("the other rank's log was fetched for the grantee")
        execution._end = SimpleNamespace(log=bytearray())
        second.meeting.tell(step=meeting.ENDED, failed=True)
        await until(lambda: first.meeting.failed)
        with pytest.raises(RefusedError, match="another rank has failed"):
            await execution._prepared(None)
        await execution._last_words({})
        assert execution._end.log == b""


@pytest.mark.slow
async def test_a_failure_of_which_the_first_rank_hears_before_its_start_is_held_for_review():
    """The coordinator withholds the note that rank 1 is ready, until its program has read the data and failed."""
    async with running(Board()) as (first, second):
        first.around.log_bytes, first.around.waits = 1 << 20, lambda *_: None
        reviewed = SimpleNamespace(granted=True, restricted=True, limits=None, reviewers=("clinic",))
        end, beat = JobOutcome(JOB, None, 0), SimpleNamespace(cancelled=False)
        execution = RankExecution(first.meeting, first.around, DOCUMENTS, None, end, beat, *[None] * 3, reviewed)

        async def fetch_expiries():
            execution._parts.ends[1] = HeldEnd("failed", 3, "", 0)

        execution._parts.fetch_expiries = fetch_expiries
        second.meeting.tell(step=meeting.ENDED, failed=True)
        await until(lambda: first.meeting.failed)
        await execution._prepared(None)  # an error would be signed as `refused`, which the grantee sees
        end.take(await execution._run(None, None, None))  # no program can start without a folder
        await execution._ended(None)
        assert (end.outcome, end.exit_code, end.reason) == ("failed", 3, "rank 1")


@pytest.mark.parametrize("lacks", ["card", "note"])
async def test_a_rank_that_never_joins_ends_the_attempt(lacks):
    def as_shown(seat, said):
        board.now += 200
        return said

    board = Board(as_shown)
    if lacks == "note":
        board.said["1"].card = Card("11" * 32, bytes(32), "192.0.2.1:51820").payload()
    rank = Rank(board, "0")
    assert await verdicts(rank) == [Reason.BINDING]
    assert "not all ranks have joined" in rank.lease.why.message
    assert rank.lease.why.details == {"check": "agreement"}
    assert board.now > meeting.JOIN_SECONDS
