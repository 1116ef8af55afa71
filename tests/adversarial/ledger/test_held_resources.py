"""Promises: copies of leaves need constant memory, a stalled log keeps no agent alive, and a starting coordinator asks
each connected custodian."""

import asyncio
import os
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.ledger.restoring import confirmation
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_protos.v1.ledger_copies_pb2 import NewestResponse
from tests.support.jobs.bench import SERVICE, with_namespaces

pytestmark = pytest.mark.slow

COPYING = """
import os, pathlib, sys
from keyquorum_custodian.ledger.copies import EntryCopies
def memory():
    return int(pathlib.Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")
copies, end, before = EntryCopies(pathlib.Path(sys.argv[1])), 0, memory()
for count in range(200, 256):
    end = copies.keep("log", end, [bytes(4096)] * count)[1]
print(memory() - before)
"""


def test_segments_of_many_lengths_do_not_stay_in_memory(tmp_path):
    assert int(subprocess.check_output([sys.executable, "-c", COPYING, tmp_path / "copies"])) < 20 << 20


@with_namespaces
@pytest.mark.parametrize("blocking", [False, True])
def test_the_agent_learns_of_the_keepers_end_while_no_one_reads_its_log(blocking):
    reader, writer = os.pipe()
    os.set_blocking(writer, blocking)
    program = "from keyquorum_gpu_worker.services import watchdog; watchdog._LAST_LINES_SECONDS = 0.1" + SERVICE
    command = [sys.executable, "-c", program, "head -c 100000 /dev/zero"]
    with subprocess.Popen(command, stdout=writer) as agent, open(reader, "rb") as log:
        os.close(writer)
        assert agent.wait(10) == 0
        assert len(log.read()) == 100_000


@pytest.mark.quick
@pytest.mark.parametrize("answer", [b"", b"no checkpoint"])
async def test_a_slow_answer_does_not_use_up_the_time_of_a_custodian_that_connects_meanwhile(monkeypatch, answer):
    monkeypatch.setattr(confirmation, "_BRIEFLY", 0.05)
    links = {
        name: Mock(id=name, connected=name in "abc", connections=1, ledger_size=0, restored=False) for name in "abcde"
    }
    for link in links.values():
        link.ledger_copies.Newest = AsyncMock(return_value=NewestResponse())
    empty = SimpleNamespace(checkpoint=SimpleNamespace(size=0))
    log = Mock(keys=LogSigner.generate("demo/ledger").keys, newest=empty, size=0, gap=None)
    fanout = Mock(links=links, quorum=SimpleNamespace(is_qualified=lambda names: len(set(names)) >= 3))
    fanout.claim.restore_id = ""
    term = SimpleNamespace(request=None, replaced_by=None, refresh=lambda: asyncio.sleep(0, False))
    opening = confirmation.NewestLogCheck(log, Mock(latest=empty), fanout, Mock(), term=term, pass_on=AsyncMock())
    await opening._look()

    async def slowly(*_, **__):
        links["e"].connected = True
        await asyncio.sleep(0.1)
        return NewestResponse()

    links["d"].connected, links["d"].ledger_copies.Newest = True, slowly
    links["e"].ledger_copies.Newest.return_value = NewestResponse(checkpoint=answer)
    await opening._look()
    assert opening.state == "asking"
    await opening._look()
    assert opening.state == "current"
    links["e"].ledger_copies.Newest.assert_awaited_once()
