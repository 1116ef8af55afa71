"""Tests launchers that are copies of a template: they confine as new ones do, and a lost template costs no job."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import replace

import pytest

from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox import runner, spare
from keyquorum_gpu_worker.sandbox.early_start import HeadStart
from keyquorum_gpu_worker.sandbox.processes import children_of, descendants, end_all
from keyquorum_gpu_worker.sandbox.runner import CHECK_SECONDS, run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user

OPEN_FILES = """
import os
for number in range(64):
    try:
        os.fstat(number)
    except OSError:
        continue
    print(number, end=" ")
"""


def run():
    base = choose_base(None)
    user = choose_user(base)
    resources = Resources(cpus=1, memory_mib=256, gpus=0, wall_seconds=CHECK_SECONDS, output_mib=1)
    with ScratchFolder(base, user) as folder:
        ended = run_job(("python", "-c", OPEN_FILES), folder, resources, user=user, cancelled=threading.Event())
    return ended.outcome, bytes(ended.log), ended.layers


@pytest.fixture
def template():
    spare.discard()  # that of an earlier test's worker
    before = set(children_of(os.getpid()))
    spare.prepare()
    (pid,) = set(children_of(os.getpid())) - before
    yield pid
    spare.discard()
    assert set(children_of(os.getpid())) <= before


@pytest.mark.slow
def test_copies_confine_as_a_new_launcher_does(template, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(spare, "_ANSWER_SECONDS", 120)
        patch.delattr(spare, "_start")
        copies = [run(), run()]
    assert template in children_of(os.getpid())
    assert not children_of(template)
    spare.discard()
    assert copies == [run()] * 2
    assert copies[0][:2] == ("completed", b"0 1 2 ")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_job_runs_without_the_template(template, number, monkeypatch):
    monkeypatch.setattr(spare, "_ANSWER_SECONDS", 0.1)
    spared = []
    monkeypatch.setattr(runner, "end_all", lambda kept: spared.extend(kept) or end_all(kept))
    os.kill(template, number)
    assert run()[0] == "completed"
    assert template not in spared  # a process of the job can get this number
    assert template not in children_of(os.getpid())


def waiting_copy(template, monkeypatch):
    monkeypatch.setattr(spare, "_ANSWER_SECONDS", 120)
    before = set(children_of(os.getpid()))
    spare.prepare_copy()
    (pid,) = set(children_of(os.getpid())) - before
    return pid


@pytest.mark.slow
def test_a_copy_that_was_made_ahead_runs_one_job(template, monkeypatch):
    copy = waiting_copy(template, monkeypatch)
    with monkeypatch.context() as patch:
        patch.delattr(spare, "_launcher")
        ahead = run()
    assert copy not in children_of(os.getpid())
    assert ahead == run()
    assert ahead[:2] == ("completed", b"0 1 2 ")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_job_runs_without_the_waiting_copy(template, number, monkeypatch):
    copy = waiting_copy(template, monkeypatch)
    os.kill(copy, number)
    os.waitid(os.P_PID, copy, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    assert run()[0] == "completed"
    assert copy not in children_of(os.getpid())


RESOURCES = Resources(cpus=1, memory_mib=256, gpus=0, wall_seconds=CHECK_SECONDS, output_mib=1)
LATE = ("python", "late.py")


@pytest.fixture
def begun(template, monkeypatch):
    waiting_copy(template, monkeypatch)
    made = HeadStart.begin(choose_base(None), RESOURCES, Setup())
    yield made
    made.close()
    assert not made.folder.path.exists()
    assert descendants(template) == []


def run_late(begun, when="early", resources=RESOURCES):
    """The program comes into the folder when its jail has been begun."""
    (begun.folder.work / "late.py").write_text(f"import os; print(os.environ['WHEN']){OPEN_FILES}")
    (begun.folder.work / "late.py").chmod(0o644)
    setup, stop = Setup(variables={"WHEN": when}), threading.Event()
    ended = run_job(LATE, begun.folder, resources, user=begun.user, cancelled=stop, setup=setup, begun=begun)
    return ended.outcome, bytes(ended.log), ended.layers


@pytest.mark.slow
def test_a_jail_that_was_built_ahead_confines_as_a_new_one(begun, monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr(spare, "take")
        ahead = run_late(begun)
    assert ahead == ("completed", b"early\n0 1 2 ", run()[2])


def test_a_jail_that_was_built_for_something_else_is_not_used(begun):
    launcher = begun._launcher.pid
    assert run_late(begun, "late", replace(RESOURCES, memory_mib=128))[:2] == ("completed", b"late\n0 1 2 ")
    assert launcher not in children_of(os.getpid())


def test_a_jail_whose_job_gets_no_key_leaves_nothing(begun):
    launcher = begun._launcher.pid
    begun.close()
    with pytest.raises(ProcessLookupError):
        os.killpg(launcher, 0)


def test_without_a_waiting_copy_there_is_no_head_start(template):
    assert HeadStart.begin(choose_base(None), RESOURCES, Setup()) is None
