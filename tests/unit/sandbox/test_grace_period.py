"""What happens to a job between SIGTERM and SIGKILL."""

import threading

import pytest

from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox.limits import Grace
from keyquorum_gpu_worker.sandbox.runner import run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base
from keyquorum_gpu_worker.sandbox.specification import choose_user

pytestmark = pytest.mark.slow

PROGRAM = """
import os, signal, sys, time
def on_sigterm(*_):
    os.write(1, b"SIGTERM;")
    {handler}
signal.signal(signal.SIGTERM, on_sigterm)
{work}
time.sleep(100)
"""
READY = 'os.write(1, b"ready;")'
TOO_MUCH_MEMORY = "kept = [b'x' * (70 << 20)]"


def run(handler, work=READY, *, seconds=60, revoked_after=None, command=("python", "job.py")):
    """Cancels the job when it is ready. Its key is revoked when it has printed ``revoked_after``."""
    grace, revoked = Grace(lambda: seconds), threading.Event()

    def printed(data):
        if b"ready" in data:
            grace.asked.set()
        if revoked_after is not None and revoked_after in data:
            revoked.set()

    base = choose_base(None)
    user = choose_user(base)
    with ScratchFolder(base, user) as folder:
        (folder.work / "job.py").write_text(PROGRAM.format(handler=handler, work=work))
        limits = Resources(cpus=1, memory_mib=64, gpus=0, wall_seconds=60, output_mib=4)
        return run_job(command, folder, limits, user=user, cancelled=revoked, printed=printed, grace=grace)


def test_a_job_that_ignores_sigterm_gets_it_once_and_is_killed_after_the_grace_period():
    ended = run("pass", seconds=1)
    assert (ended.outcome, ended.log, ended.is_cut_off) == ("cancelled", b"ready;SIGTERM;", True)
    assert 1 < ended.seconds < 30


def test_a_revocation_ends_the_grace_period_at_once():
    ended = run("pass", revoked_after=b"SIGTERM")
    assert (ended.outcome, ended.is_cut_off) == ("cancelled", True)
    assert ended.seconds < 30


def test_a_program_whose_output_goes_through_tee_can_print_before_it_saves():
    handler = 'time.sleep(0.5); os.write(1, b"saved;"); sys.exit()'
    assert run(handler, command=("sh", "-c", "python job.py | tee log")).log == b"ready;SIGTERM;saved;"


def test_helpers_of_a_program_get_sigterm_only_when_it_has_ended():
    work = f"""
if not os.fork():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(os.write(1, b"helper;") and 0))
    {READY}
"""
    ended = run('time.sleep(0.5); os.write(1, b"saved;"); sys.exit()', work)
    assert (ended.log, ended.is_cut_off) == (b"ready;SIGTERM;saved;helper;", False)


def test_a_job_above_its_memory_limit_can_save_its_state():
    ended = run('time.sleep(0.5); os.write(1, b"saved;"); sys.exit()', TOO_MUCH_MEMORY)
    assert (ended.outcome, ended.log, ended.is_cut_off) == ("out-of-memory", b"SIGTERM;saved;", False)


def test_a_job_that_keeps_growing_in_the_grace_period_is_killed():
    ended = run("more = b'x' * (64 << 20); time.sleep(100)", TOO_MUCH_MEMORY)
    assert (ended.outcome, ended.is_cut_off) == ("out-of-memory", True)
    assert ended.seconds < 30
