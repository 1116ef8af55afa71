"""The reserve hands out each key slot once, whatever happens to the processes that share its state folder."""

import asyncio
import hashlib
import os
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
from obstore.store import MemoryStore

from keyquorum.secrets.reserve import Level, SlotReserve, levels
from keyquorum.secrets.reserve_marks import MAX_MARKS, mark_of, read_marks, write_marks
from keyquorum_coordinator.secrets.reserves import Reserves
from keyquorum_coordinator.storage.objects import Objects
from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.release.slots import SlotScope
from keyquorum_protos.v1 import coordinator_pb2 as pb

SCOPE = SlotScope("app", "alice", "rows", "research", "")
TAKE_AND_CRASH = """
import os, pathlib, sys
from keyquorum.secrets.reserve import SlotReserve
from keyquorum_core.release.slots import SlotScope
stock = SlotReserve(pathlib.Path(sys.argv[1]), SlotScope("app", "alice", "rows", "research", ""), 1, bytes([1]) * 32)
sys.stdin.read()
taken = 0
while taken < 20:
    for ticket, _ in stock.take(stock.offer(2, lambda _: 0)):
        taken += 1
        print(ticket.hex(), flush=True)
os._exit(9)
"""


def reserve(folder, epoch=1):
    return SlotReserve(folder, SCOPE, epoch, bytes([epoch]) * 32)


def entries(count):
    return [(os.urandom(24), os.urandom(16)) for _ in range(count)]


def take(stock, count, mark=0):
    return stock.take(stock.offer(count, lambda _: mark))


def test_processes_that_share_a_folder_and_crash_never_get_the_same_slot(tmp_path):
    filled = entries(70)
    reserve(tmp_path).fill(filled, 70)
    command = [sys.executable, "-c", TAKE_AND_CRASH, tmp_path]
    processes = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    for process in processes:
        process.stdin.close()
    taken = []
    for process in processes:
        with process:
            taken += process.stdout.read().split()
    assert len(taken) == 60
    taken += [ticket.hex() for ticket, _ in take(reserve(tmp_path), 1000)]
    assert sorted(taken) == sorted(ticket.hex() for ticket, _ in filled)
    assert take(reserve(tmp_path), 1) == []


def test_a_used_spare_slot_does_not_return_with_an_earlier_copy(tmp_path):
    spare = entries(2)
    assert reserve(tmp_path).take_spare(spare[:1]) == spare[:1]
    assert reserve(tmp_path).take_spare(spare) == spare[1:]
    assert take(reserve(tmp_path), 2) == []


def test_a_copied_folder_has_no_slots_whatever_the_coordinator_says(tmp_path):
    filled = entries(3)
    reserve(tmp_path / "original").fill(filled, 3)
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    assert levels(tmp_path / "copy") == []
    copy = reserve(tmp_path / "copy")
    assert (copy.size, take(copy, 3), copy.take_spare(filled)) == (0, [], [])
    (tmp_path / "original").rename(tmp_path / "moved")
    assert take(reserve(tmp_path / "moved"), 3) == filled


def test_slots_up_to_the_mark_are_used_and_a_returned_one_comes_last(tmp_path):
    stock, filled = reserve(tmp_path), entries(4)
    stock.fill(filled, 4)
    stale = stock.offer(1, lambda _: 2)
    assert take(stock, 1, mark=0) == [filled[2]]  # the coordinator has forgotten the mark
    stock.give_back([filled[2]])
    assert stock.take(stale) == []
    assert take(stock, 4, mark=3) == [filled[3], filled[2]]


def test_a_reserve_whose_mark_was_dropped_is_discarded(tmp_path):
    stock = reserve(tmp_path)
    stock.fill(entries(2), 2)
    own = stock.offer(1, lambda _: 0).reserve_id
    newer = {b"\xff" + number.to_bytes(15): 1 for number in range(MAX_MARKS)}
    marks = read_marks(write_marks(newer | {own: 1}, bytes(16)))
    assert marks == newer
    assert (stock.offer(2, lambda reserve_id: mark_of(marks, reserve_id)).entries, stock.size) == ([], 0)


def test_the_record_of_marks_is_pinned():
    record = b"n" * 16 + b"a" * 16 + bytes(7) + b"\x07" + b"b" * 16 + bytes(6) + b"\x01\x00"
    assert write_marks({b"b" * 16: 256, b"a" * 16: 7}, b"n" * 16) == record
    assert read_marks(record) == {b"a" * 16: 7, b"b" * 16: 256}
    for damaged in (record[:-1], record[:16], record + record[-24:], record[:-8] + b"\xff" * 8):
        with pytest.raises(MalformedError):
            read_marks(damaged)


def test_a_process_that_missed_a_rotation_leaves_the_new_reserve_alone(tmp_path):
    late = reserve(tmp_path)
    late.fill(entries(3), 3)
    reserve(tmp_path, 2).fill(entries(4), 4)
    assert take(late, 1) == []
    take(reserve(tmp_path, 2), 1)
    assert levels(tmp_path) == [Level("app", "rows", 2, 3, 4)]


def test_a_damaged_database_counts_as_lost_state(tmp_path):
    reserve(tmp_path).fill(entries(3), 3)
    (tmp_path / "slots.sqlite").write_bytes(b"damaged" * 1000)
    stock = reserve(tmp_path)
    assert (stock.size, take(stock, 1)) == (0, [])
    stock.fill(entries(3), 3)
    assert reserve(tmp_path).left == 3


def test_without_a_writable_folder_each_process_has_its_own_reserve(tmp_path):
    (tmp_path / "file").touch()
    stock, filled = reserve(tmp_path / "file" / "state"), entries(1)
    stock.fill(filled, 1)
    assert take(reserve(tmp_path / "file" / "state"), 1) == []
    assert (take(stock, 1), take(stock, 1)) == (filled, [])


async def test_the_coordinator_accepts_one_of_several_claims_on_the_same_copy():
    reserves, peer = Reserves(Objects(MemoryStore())), SimpleNamespace(name="alice", actor="alice", delegation=None)

    def exchange(**fields):
        return reserves.exchange(peer, pb.StockRequest(key_id="app", name="rows", scope=bytes(32), **fields))

    await exchange(stock=b"all")
    claims = [exchange(stock=bytes([number]), replaces=hashlib.sha256(b"all").digest()) for number in range(4)]
    outcomes = await asyncio.gather(*claims, return_exceptions=True)
    assert [error.reason for error in outcomes if isinstance(error, StateError)] == [Reason.STATE] * 3
    assert await exchange() == bytes([outcomes.index(b"")])
