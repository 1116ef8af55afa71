"""Executors on a real cluster."""

import asyncio
import concurrent.futures
import ctypes
import functools
import importlib
import itertools
import logging
import math
import operator
import os
import random
import signal
import subprocess
import sys
import time

import numpy as np
import pytest

import keyquorum
from keyquorum.executor import job_group, serving
from keyquorum.jobs import wait_reasons
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError, UnavailableError
from tests.support.cluster import eventually, files_in
from tests.support.fakes.nvidia_driver import build_driver
from tests.support.software import write

pytestmark = pytest.mark.slow

KEY = "executors"
OPTIONS = {"key": KEY, "classification": "research", "regions": "eu", "memory_mib": 512}
LEASE_SECONDS = 8
FACTOR = 2
total = None


def begin(start):
    global total
    total = start


def add(number):
    global total
    total += number
    return total


def scaled(number):
    return FACTOR * number


def fail(error):
    raise error


class OwnError(KeyError):
    pass


@pytest.fixture(scope="module")
def client(running):
    with running.connect() as client:
        client.key_create(KEY, policy=keyquorum.KeyPolicy(lease_seconds=LEASE_SECONDS, reattest_seconds=2))
        yield client


@pytest.fixture(scope="class")
def warm(client):
    with client.executor(initializer=begin, initargs=(100,), **OPTIONS) as executor:
        yield executor


@pytest.mark.quick
def test_calls_run_in_order_in_one_job_and_share_its_memory(client, running):
    with client.executor(initializer=begin, initargs=(100,), **OPTIONS) as executor:
        assert isinstance(executor, concurrent.futures.Executor)
        assert list(executor.map(add, [1, 2, 3], timeout=120)) == [101, 103, 106]
        assert executor.submit(str.upper, "a planted mark").result() == "A PLANTED MARK"
        (job,) = executor.jobs
    assert total is None
    assert executor.jobs == (job,)
    assert client.wait(job, timeout=60) == "completed"
    assert client.job(job).name == "executor"
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(add, 1)
    assert not [path for path, data in files_in(running.layout.root) if b"a planted mark" in data.lower()]


MODEL = """
import datetime, os
STEP, MARKET, BOOK, TABLE = 1 / 252, dict(rate=0.05), {}, bytes(range(256)) * 40_000
def setting(name, default): return float(os.environ.get(name, default))
def shock(): return setting("SHOCK", 0)
def buy(name): BOOK[name] = 1
def state(): return STEP, MARKET, BOOK, len(TABLE), str(datetime.date.fromtimestamp(1800036000))
"""


def test_a_call_computes_with_the_callers_settings_or_fails(client, tmp_path, monkeypatch, request):
    monkeypatch.syspath_prepend(write(tmp_path, {"risk_model.py": MODEL}))
    model = importlib.import_module("risk_model")
    model.STEP, model.MARKET["rate"], model.TABLE = 1 / 12, 0.2, bytes(5 << 20)
    monkeypatch.setenv("SHOCK", "0.3")
    monkeypatch.setenv("TZ", "JST-9")
    time.tzset()
    request.addfinalizer(lambda: (monkeypatch.undo(), time.tzset(), sys.modules.pop("risk_model")))
    with client.executor(modules=[model], **OPTIONS) as executor:
        early = executor.submit(model.state)
        model.STEP = 1.0
        assert executor.submit(model.state).result(120) == (1.0, {"rate": 0.2}, {}, 5 << 20, "2027-01-16")
        assert early.result()[0] == 1 / 12
        with pytest.raises(StateError, match=r"SHOCK.*`env` or `secrets`"):
            executor.submit(model.shock).result()
        executor.submit(model.buy, "bond").result()
        model.buy("bond")  # the same change on both sides is no conflict
        assert executor.submit(model.state).result() == model.state()
        executor.submit(model.buy, "share").result()
        model.buy("option")
        with pytest.raises(StateError, match=r"both the caller and the job have changed `BOOK`"):
            executor.submit(model.state).result()
    with pytest.raises(StateError, match=r"`risk_model\.TABLE` has another value in the job"):
        keyquorum.job(client=client, modules=[model], **OPTIONS)(model.state)()


class TestOneWarmJob:
    def test_a_global_variable_is_sent_again_only_when_it_is_assigned(self, warm, monkeypatch):
        before = warm.submit(add, 0).result(120)
        assert warm.submit(scaled, 3).result() == 6
        monkeypatch.setitem(globals(), "FACTOR", 5)
        assert warm.submit(scaled, 3).result() == 15
        assert warm.submit(add, 1).result() == before + 1

    def test_any_callable_runs_and_arrays_travel_both_ways(self, warm):
        async def later():
            return "awaited"

        array = np.arange(1 << 20, dtype=np.float64)
        future = warm.submit(np.negative, array)
        array[:] = 0  # the call has a copy
        assert np.array_equal(future.result(120), -np.arange(1 << 20))
        assert warm.submit(np.broadcast_to, array, array.shape).result().flags.writeable
        for _ in range(2):  # the job keeps this argument, and the first call must not change it there
            changed = warm.submit(operator.iadd, array, 1).result()
            changed += 1
            assert set(changed) == {2}
        assert warm.submit(functools.partial(math.pow, 2), 10).result() == 1024
        assert warm.submit(np.linalg.norm, [3, 4]).result() == 5
        assert warm.submit(later).result() == "awaited"
        assert list(warm.map(abs, range(0, -3000, -1))) == list(range(3000))

    def test_an_exception_comes_back_with_its_class_and_the_job_goes_on(self, warm):
        with pytest.raises(ZeroDivisionError) as caught:
            warm.submit(divmod, 1, 0).result(120)
        assert "On the worker" in caught.value.__notes__[0]
        with pytest.raises(OwnError, match="mine"):
            warm.submit(fail, OwnError("mine")).result()
        with pytest.raises(RuntimeError, match="was ended"):
            warm.submit(sys.exit, 3).result()
        with pytest.raises(RefusedError, match="can run code"):
            warm.submit(object).result()
        with pytest.raises(MalformedError, match="cannot be sent"):
            warm.submit(id, warm)
        assert warm.submit(abs, -1).result() == 1

    def test_a_chunk_runs_as_one_call(self, warm):
        assert list(warm.map(pow, range(7), itertools.repeat(2), chunksize=3)) == [0, 1, 4, 9, 16, 25, 36]
        received = []
        with pytest.raises(ZeroDivisionError):
            received.extend(warm.map(divmod, [1] * 4, [1, 1, 1, 0], chunksize=2))
        assert received == [(1, 0), (1, 0)]
        with pytest.raises(ValueError, match="chunksize"):
            warm.map(abs, [1], chunksize=0)

    def test_a_stopped_call_ends_and_the_job_keeps_its_state(self, warm):
        before = warm.submit(add, 0).result(120)
        warm.submit(time.sleep, 0).result()  # such calls are now sent ahead
        running, ahead, later = warm.submit(time.sleep, 600), warm.submit(time.sleep, 600), warm.submit(add, 1)
        eventually(ahead.running, "both calls are sent")
        for future in (ahead, running):
            assert warm.stop(future)
            assert isinstance(future.exception(60), concurrent.futures.CancelledError)
        assert later.result(60) == before + 1
        assert not warm.stop(later)

    def test_a_call_that_repeats_the_samples_of_another_one_fails(self, warm):
        assert len({warm.submit(random.Random(7).random).result(120) for _ in range(3)}) == 1  # noqa: S311
        for generator in (random.Random(7), np.random.default_rng(7)):  # noqa: S311
            assert warm.submit(bool, generator).result()  # it draws nothing
            first, second = warm.submit(generator.random), warm.submit(generator.random)
            assert first.result() == generator.random()
            with pytest.raises(StateError, match="repeated the random samples"):
                second.result()

    def test_output_stays_in_the_log_without_a_terminal(self, warm, capsys):
        warm.submit(print, "quiet").result(120)
        assert capsys.readouterr().out == ""

    def test_a_call_outlasts_the_first_lease(self, warm):
        jobs = warm.jobs
        assert warm.submit(time.sleep, LEASE_SECONDS + 1).result(120) is None
        assert warm.jobs == jobs

    def test_a_call_beyond_the_limit_is_refused_at_home(self, warm, monkeypatch):
        monkeypatch.setattr(serving, "MAX_BYTES", 10_000)
        with pytest.raises(MalformedError) as caught:
            warm.submit(len, bytes(10_001))
        assert caught.value.reason is Reason.TOO_LARGE
        assert warm.submit(len, bytes(5000)).result(120) == 5000

    def test_a_full_queue_makes_submit_wait(self, warm, monkeypatch):
        monkeypatch.setattr(job_group, "_MAX_CALLS", 2)
        first = warm.submit(time.sleep, 0.5)
        warm.submit(abs, 1)
        assert warm.submit(abs, 1) is not None
        assert first.done()


def test_an_idle_job_ends_and_the_next_call_gets_a_new_one(client):
    with client.executor(initializer=begin, initargs=(0,), idle=1, **OPTIONS) as executor:
        (first,) = executor.jobs
        assert executor.submit(add, 1).result(120) == 1
        assert client.wait(first, timeout=60) == "completed"
        assert executor.jobs == ()
        assert executor.submit(add, 1).result(120) == 1


def crash_at_fifty(number):
    if number == 50:
        os.kill(os.getpid(), signal.SIGSEGV)
    return number


def test_a_crash_fails_only_its_own_call_and_the_others_get_a_new_job(client):
    with client.executor(**OPTIONS) as executor:
        (first,) = executor.jobs
        futures = [executor.submit(crash_at_fifty, number) for number in range(200)]
        with pytest.raises(UnavailableError, match=f"job {first} ended during this call: .* signal SIGSEGV"):
            futures.pop(50).result(120)
        assert [future.result(120) for future in futures] == [*range(50), *range(51, 200)]
        assert first not in executor.jobs
    assert len(executor.jobs) == 2


def exceed(option):
    if option == "memory_mib":
        _block = b"x" * (200 << 20)
    elif option == "output_mib":
        with open(os.path.join(os.environ["KEYQUORUM_OUTPUT"], "big"), "wb") as file:
            file.write(bytes(3 << 20))
    time.sleep(60 if option else 0)


@pytest.mark.parametrize(("option", "limit"), [("memory_mib", 128), ("output_mib", 1), ("wall_seconds", 5)])
def test_a_limit_fails_the_running_call_and_names_its_option(client, option, limit):
    with client.executor(**OPTIONS | {option: limit}) as executor:
        executor.submit(exceed, None).result(120)
        guilty, innocent = executor.submit(exceed, option), executor.submit(exceed, None)
        with pytest.raises(UnavailableError, match=f"during this call.*Raise the option `{option}`, which is {limit}"):
            guilty.result(120)
        assert not guilty.exception().retryable
        assert innocent.result(120) is None


def deaf():
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    print("\x1b[31mdeaf\x1b[0m \x1b]0;title\x07")
    time.sleep(600)


def test_output_appears_during_a_call_and_a_call_that_ignores_a_stop_loses_its_job(client, capsys):
    printed = []

    def has_printed():
        printed.append(capsys.readouterr().out)
        return "".join(printed) == "deaf \ufffd]0;title\ufffd\n"

    with client.executor(show_output=True, retries=1, **OPTIONS) as executor:
        future = executor.submit(deaf)
        eventually(has_printed, "the output appears as plain text", 120)
        executor.stop(future)
        assert isinstance(future.exception(120), concurrent.futures.CancelledError)
        assert executor.submit(abs, -1).result(120) == 1


def test_a_dropped_executor_completes_its_calls_and_frees_its_worker(client):
    executor = client.executor(**OPTIONS)
    (job,), future = executor.jobs, executor.submit(abs, -1)
    del executor
    assert future.result(120) == 1
    assert client.wait(job, timeout=60) == "completed"


def test_a_call_runs_again_only_as_often_as_the_caller_allows(client):
    before = {job.id for job in client.jobs()}
    with client.executor(retries=1, **OPTIONS) as executor:
        assert isinstance(executor.submit(os._exit, 3).exception(120), UnavailableError)
    assert len({job.id for job in client.jobs()} - before) == 2, "each run of the call ends one job"


def test_a_failed_initializer_fails_the_waiting_calls(client):
    with client.executor(initializer=fail, initargs=(ValueError("no model"),), **OPTIONS) as executor:
        (job,) = executor.jobs
        with pytest.raises(ValueError, match="no model") as caught:
            executor.submit(abs, 1).result(120)
    assert "initializer" in caught.value.__notes__[-1]
    assert client.wait(job, timeout=60) == "cancelled"


def test_calls_wait_for_a_job_that_is_on_its_way_although_another_could_not_start(client, monkeypatch, tmp_path):
    submit, turns = job_group.JobGroup._submit_job, itertools.count()

    async def refusing_the_second(self):
        if next(turns) == 1:
            await self._pool.has_waiting.wait()
            raise UnavailableError(Reason.QUOTA, "too many jobs")
        return await submit(self)

    monkeypatch.setattr(job_group.JobGroup, "_submit_job", refusing_the_second)
    write(
        tmp_path, {"shipped/__init__.py": "from shipped.inner import twice", "shipped/inner.py": "twice = (2).__mul__"}
    )
    monkeypatch.syspath_prepend(tmp_path)
    shipped = importlib.import_module("shipped")
    with client.executor(2, modules=[shipped], **OPTIONS) as executor:
        assert executor.submit(lambda: shipped.twice(4)).result(120) == 8


def test_calls_fail_if_no_job_can_start_however_they_take_turns(client, monkeypatch):
    async def failing_slowly(self, job):
        async with only_worker:
            await asyncio.sleep(0.05)
        return ValueError("no model")

    only_worker = asyncio.Lock()
    monkeypatch.setattr(job_group, "_AFTER_FAILURE_SECONDS", 0.01)
    monkeypatch.setattr(job_group.JobGroup, "_use", failing_slowly)
    with client.executor(2, **OPTIONS) as executor:
        assert str(executor.submit(abs, 1).exception(60)) == "no model"
        client.cancel(*executor.jobs)


def test_a_callback_that_uses_the_client_gets_an_error(client):
    async def callback():
        client.keys()

    with pytest.raises(keyquorum.StateError, match="a callback cannot wait"):
        client._run(callback())


def test_an_exception_in_the_block_cancels_a_job_that_waits_and_says_why(client, monkeypatch, caplog):
    monkeypatch.setattr(wait_reasons, "FIRST_SECONDS", 0.1)
    caplog.set_level(logging.WARNING, "keyquorum")
    executor = client.executor(gpus=1, **OPTIONS)
    (job,), future = executor.jobs, executor.submit(abs, 1)
    eventually(lambda: "GPU" in caplog.text, "the reason is logged")
    with pytest.raises(TimeoutError), executor:
        future.result(0)
    assert future.cancelled()
    assert client.job(job).state == "cancelled"


def test_calls_learn_from_the_events_that_their_waiting_job_was_cancelled(client, monkeypatch, caplog):
    monkeypatch.setattr(wait_reasons, "FIRST_SECONDS", 0.1)
    caplog.set_level(logging.WARNING, "keyquorum")
    with client.executor(gpus=1, **OPTIONS) as executor:
        (job,), future = executor.jobs, executor.submit(abs, 1)
        eventually(lambda: "GPU" in caplog.text, "the job waits")
        client.cancel(job)
        assert "cancelled" in future.exception(30).message


def fail_on_gpu(driver, status):
    with open(f"/tmp/driver-{status}.so", "wb") as file:
        file.write(driver)
    ctypes.CDLL(file.name)
    ctypes.CDLL("libcuda.so.1").imitate_error(status)
    raise RuntimeError(f"CUDA error {status}")


def test_calls_after_a_fatal_cuda_error_get_a_new_job(client, tmp_path, caplog):
    driver, out_of_memory, failed_assertion = build_driver(tmp_path).read_bytes(), 2, 710
    with client.executor(initializer=begin, initargs=(100,), **OPTIONS) as executor:
        assert [executor.submit(add, 1).result(60) for _ in range(2)] == [101, 102]
        calls = [executor.submit(fail_on_gpu, driver, out_of_memory), executor.submit(add, 1)]
        calls += [executor.submit(fail_on_gpu, driver, failed_assertion), executor.submit(add, 1)]
        assert [str(call.exception(60)) for call in calls[::2]] == ["CUDA error 2", "CUDA error 710"]
        assert [call.result(60) for call in calls[1::2]] == [103, 101]
    assert len(executor.jobs) == 2
    assert "a call had a fatal CUDA error" in caplog.text
    eventually(lambda: {client.job(job).state for job in executor.jobs} == {"completed"}, "both jobs have left")


def test_closing_the_client_ends_its_executor(running, client):
    with running.connect() as other:
        executor = other.executor(**OPTIONS)
        (job,) = executor.jobs
        executor.submit(abs, 1).result(120)
        future = executor.submit(time.sleep, 600)
        eventually(future.running, "the call is under way")
    with pytest.raises(UnavailableError, match="the executor was stopped"):
        future.result(0)
    executor.shutdown()
    assert client.wait(job, timeout=60) == "cancelled"


def test_the_job_ends_when_python_exits(running, client):
    script = (
        f"import keyquorum; e = keyquorum.connect().executor(**{OPTIONS}); e.submit(abs, 1).result(); print(*e.jobs)"
    )
    environment = {
        "KEYQUORUM_PROFILE": str(running.layout.profile),
        "KEYQUORUM_PASSPHRASE": running.layout.owner_passphrase.read_text(),
    }
    done = subprocess.run([sys.executable, "-c", script], env=os.environ | environment, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert client.wait(done.stdout.strip(), timeout=60) == "completed"


@pytest.mark.parametrize(
    "wrong",
    [{"max_workers": 0}, {"idle": 0}, {"retries": -1}, {"nodes": 2}, {"colour": "red"}, {"modules": ["helper"]}],
)
def test_a_wrong_option_is_refused_before_any_job(client, wrong):
    with pytest.raises(MalformedError) as caught:
        client.executor(**OPTIONS, **wrong)
    assert caught.value.reason is Reason.MALFORMED
    assert isinstance(caught.value, ValueError) == bool({"max_workers", "retries"} & wrong.keys())
    assert next(iter(wrong)) in str(caught.value)
