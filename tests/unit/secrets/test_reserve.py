"""The reserve hands out each key slot once, whatever happens to the processes that share its state folder."""

import asyncio
import hashlib
import os
import struct
import subprocess
import sys
from types import SimpleNamespace

import pytest
from obstore.store import MemoryStore

from keyquorum.secrets.reserve import Level, SlotReserve, levels
from keyquorum_coordinator.secrets.reserves import Reserves
from keyquorum_coordinator.storage.objects import Objects
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.release.slots import SlotScope
from keyquorum_protos.v1 import coordinator_pb2 as pb

SCOPE = SlotScope("app", "alice", "rows", "research", "")
TAKE_AND_CRASH = """
import os, pathlib, sys
from keyquorum.secrets.reserve import SlotReserve
from keyquorum_core.release.slots import SlotScope
stock = SlotReserve(pathlib.Path(sys.argv[1]), SlotScope("app", "alice", "rows", "research", ""), 1, bytes([1]) * 32)
sys.stdin.read()
for _ in range(10):
    for ticket, _ in stock.take(2):
        print(ticket.hex(), flush=True)
os._exit(9)
"""


def reserve(folder, epoch=1):
    return SlotReserve(folder, SCOPE, epoch, bytes([epoch]) * 32)


def entries(count):
    return [(os.urandom(24), os.urandom(16)) for _ in range(count)]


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
    taken += [ticket.hex() for ticket, _ in reserve(tmp_path).take(1000)]
    assert sorted(taken) == sorted(ticket.hex() for ticket, _ in filled)
    assert reserve(tmp_path).take(1) == []


def test_a_used_slot_does_not_return_with_an_earlier_copy(tmp_path):
    spare = entries(2)
    reserve(tmp_path).adopt(spare)
    (used,) = reserve(tmp_path).take(1)
    reserve(tmp_path).adopt(spare)
    assert reserve(tmp_path).take(2) == [entry for entry in spare if entry != used]


def test_a_process_that_missed_a_rotation_leaves_the_new_reserve_alone(tmp_path):
    late = reserve(tmp_path)
    late.fill(entries(3), 3)
    reserve(tmp_path, 2).fill(entries(4), 4)
    assert late.take(1) == []
    reserve(tmp_path, 2).take(1)
    assert levels(tmp_path) == [Level("app", "rows", 2, 3, 4)]


def test_a_damaged_database_counts_as_lost_state(tmp_path):
    reserve(tmp_path).fill(entries(3), 3)
    (tmp_path / "slots.sqlite").write_bytes(b"damaged" * 1000)
    stock = reserve(tmp_path)
    assert (stock.size, stock.take(1)) == (0, [])
    stock.fill(entries(3), 3)
    assert reserve(tmp_path).left == 3


def test_without_a_writable_folder_each_process_has_its_own_reserve(tmp_path):
    (tmp_path / "file").touch()
    stock, filled = reserve(tmp_path / "file" / "state"), entries(1)
    stock.fill(filled, 1)
    assert reserve(tmp_path / "file" / "state").take(1) == []
    assert (stock.take(1), stock.take(1)) == (filled, [])


@pytest.mark.parametrize(("epoch", "taken", "adopted"), [(1, 0, 2), (1, 1, 0), (2, 0, 0)])
def test_the_file_of_release_4_is_taken_over_once_if_it_is_unused(tmp_path, epoch, taken, adopted):
    (tmp_path / "slots").mkdir()
    content = struct.pack(">32sQ", bytes([epoch]) * 32, taken) + b"".join(map(b"".join, entries(2)))
    (tmp_path / "slots" / SCOPE.digest.hex()[:32]).write_bytes(content)
    for expected in (adopted, 0):
        stock = reserve(tmp_path)
        stock.adopt_from_release_4()
        assert len(stock.take(5)) == expected
        (tmp_path / "slots.sqlite").unlink()


async def test_the_coordinator_accepts_one_of_several_claims_on_the_same_copy():
    reserves, peer = Reserves(Objects(MemoryStore())), SimpleNamespace(name="alice", actor="alice", delegation=None)

    def exchange(**fields):
        return reserves.exchange(peer, pb.StockRequest(key_id="app", name="rows", scope=bytes(32), **fields))

    await exchange(stock=b"all")
    claims = [exchange(stock=bytes([number]), replaces=hashlib.sha256(b"all").digest()) for number in range(4)]
    outcomes = await asyncio.gather(*claims, return_exceptions=True)
    assert [error.reason for error in outcomes if isinstance(error, StateError)] == [Reason.STATE] * 3
    assert await exchange() == bytes([outcomes.index(b"")])
