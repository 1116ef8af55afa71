"""The parts of a retry that need no cluster: tags, digests of calls, pickled functions, turns and errors."""

# ruff: noqa: S301 - the tests make these pickles
import asyncio
import os
import pickle
import subprocess
import sys

import pytest

import keyquorum
from keyquorum import Reason
from keyquorum.cluster.progress import silent
from keyquorum.executor.call_digest import call_digest
from keyquorum.jobs import upload_turns
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.idempotency import Idempotency, content_of, files_digest
from keyquorum.jobs.upload_turns import UploadTurn
from keyquorum.jobs.wait_reasons import logged_waits
from keyquorum_core.crypto.signing import Identity
from tests.support.software import write

SCRIPT = """
import dataclasses, enum, logging, pickle, sys
import keyquorum, numpy
from keyquorum.executor.call_digest import call_digest

LOG, BASES = logging.getLogger("mine"), {"x", "y", "z"}
Kind = enum.Enum("Kind", "A B")

@dataclasses.dataclass
class Shot:
    angles: object
    @property
    def count(self): return len(self.angles)
    @staticmethod
    def zero(): return Shot([])

def helper(n): return n in {"a", "b", "c"}

@keyquorum.job(regions="eu")
def energy(shot, kind=Kind.A, depth=0):
    LOG.debug("%s %s", helper(1), energy)
    return shot.count + len(BASES) if shot else 7

digest = call_digest(energy.local, (Shot(numpy.arange(3.0)),), {"depth": {"p", "q", "r"}})
sys.stdout.buffer.write(pickle.dumps((digest, pickle.dumps(energy))))
"""


def test_the_bytes_of_tags_and_macs_are_pinned(tmp_path):
    folder = read_folder(write(tmp_path, {"main.py": "print(1)", "job.toml": '[env]\nN = "1"'}))
    content = content_of(files_digest(folder, "night 1", silent), folder.settings, "demo", {})
    owner = Idempotency.of_key_file(Identity.from_seeds(bytes(32), bytes([1]) * 32), "alice", "night 1", content)
    workload = Idempotency.of_workload("billing", "alice", "night 1", content)
    values = [value.hex()[:16] for each in (owner, workload) for value in (each.tag, each.mac("a" * 26, bytes(32)))]
    assert values == ["7d5015cc2fa25837", "706801b1016365e8", "2d03f7c5d07c3e29", "c6acb75b57c3f6b0"]
    assert workload.mac("a" * 26, bytes([1]) * 32) != workload.mac("a" * 26, bytes(32)), "it needs the job's key"
    assert owner.mac("b" * 26, b"") != owner.mac("a" * 26, b"")


@pytest.mark.slow
def test_a_script_has_the_same_call_in_each_process_and_its_function_travels(tmp_path):
    def run(seed):
        script = write(tmp_path / seed, {"flow.py": "\n" * int(seed) + SCRIPT}) / "flow.py"
        variables = {**os.environ, "PYTHONHASHSEED": seed}
        return pickle.loads(subprocess.check_output([sys.executable, script], env=variables))

    (one, function), (other, _) = run("1"), run("2")
    assert one == other
    assert pickle.loads(function).local(None) == 7


def test_other_code_arguments_or_variables_are_another_call():
    def scaled(factor):
        return lambda value: factor * value

    values = (1, 1.0, True, "1", b"1", [1], (1,), {1}, {1: 1}, {1: 2}, range(1), range(2), None)
    calls = [(scaled(2), value) for value in values] + [(scaled(3), 1), (lambda value: -value, 1)]
    assert len({call_digest(function, (value,), {}) for function, value in calls}) == len(calls)


@keyquorum.job(regions="eu")
def importable():
    return 1


def test_a_function_of_a_module_is_pickled_by_its_name_unless_it_has_other_options():
    assert pickle.loads(pickle.dumps(importable)) is importable
    assert pickle.loads(pickle.dumps(importable.with_options(gpus=2)))._settings.job.options["resources"].gpus == 2


async def test_a_task_waits_for_its_turn_and_says_so_but_not_for_a_stalled_one(tmp_path, monkeypatch, caplog):
    first, second, third = (UploadTurn(tmp_path, "part") for _ in range(3))
    await first.take("inputs", silent)
    waiting = asyncio.create_task(second.take("inputs", logged_waits()))
    await asyncio.sleep(0)
    assert (waiting.done(), caplog.messages) == (False, ["a submit is waiting for another task's upload of the inputs"])
    first.give_back()
    await waiting
    monkeypatch.setattr(upload_turns, "STALLED_SECONDS", 0.05)
    await third.take("inputs", silent)
    second.give_back()
    assert list((tmp_path / "uploading").iterdir()) == []


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (keyquorum.UnavailableError(Reason.NO_QUORUM, ""), (True, 0)),
        (keyquorum.RefusedError(Reason.QUOTA, "", details={"retry_after": "2340"}), (True, 2340)),
        (keyquorum.UnavailableError(Reason.NOT_FOUND, ""), (False, 0)),
        (keyquorum.RefusedError(Reason.POLICY, ""), (False, 0)),
    ],
)
def test_an_error_says_whether_and_when_to_retry_also_in_another_process(error, advice):
    said = pickle.loads(pickle.dumps(error)).as_dict()
    assert (said["retryable"], said["retry_after"]) == advice
