"""What orchestrators rely on: retries, reasons for waiting, cancellation, pickles and parallel tasks."""

# ruff: noqa: S301 - the tests make these pickles
import asyncio
import json
import os
import pickle
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import pytest

import keyquorum
import keyquorum.aio
from keyquorum import Reason, Stage
from keyquorum.jobs import separate_inputs, wait_reasons
from keyquorum.jobs.idempotency import Idempotency
from keyquorum_local.layout import program
from tests.support import forked
from tests.support.cluster import KEY, eventually

pytestmark = pytest.mark.slow

IDLE = {"key": KEY, "evidence": "tdx"}  # no worker here takes these jobs


@pytest.fixture
def job(job):
    settings = job / "job.toml"
    settings.write_text(f'regions = "eu"\n{settings.read_text()}')
    return job


@pytest.fixture
def client(running, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", running.layout.owner_passphrase.read_text())
    with running.connect() as connected:
        yield connected
        for job in connected.jobs():
            if not job.final:
                connected.cancel(job)


@pytest.fixture
def elsewhere(client, tmp_path):
    """The same owner on a machine with an empty state folder."""
    with keyquorum.connect(replace(client.profile, state_dir=tmp_path / "other-state")) as connected:
        yield connected


@pytest.fixture
def large(job, monkeypatch):
    monkeypatch.setattr(separate_inputs, "APART_BYTES", 8 << 20)
    (job / "large").write_bytes(os.urandom(8 << 20))
    return job


def refused(reason, call, *given, **named):
    with pytest.raises(keyquorum.KeyquorumError) as caught:
        call(*given, **named)
    assert caught.value.reason is reason, caught.value
    return caught.value


def states(client, name):
    return sorted(job.state for job in client.jobs(search=name))


def test_a_retry_gets_the_same_job_and_other_content_is_refused(running, client, elsewhere, job, monkeypatch):
    def submit(caller, **more):
        secrets = {"TOKEN": {"env": "TOKEN"}}
        return caller.submit(job, key=KEY, idempotency_key="night 1", name="same", secrets=secrets, **more)

    monkeypatch.setenv("TOKEN", "old")
    first = submit(client)
    client.wait(first, timeout=60)
    monkeypatch.setenv("TOKEN", "new")
    again = submit(elsewhere, not_after="2h")
    assert (again.id, again.state, again.repeated, first.repeated) == (first.id, "completed", True, False)
    assert refused(Reason.EXISTS, submit, elsewhere, env={"N": "2"}).details["job"] == first.id
    (job / "input.json").write_text("{}")
    assert not refused(Reason.EXISTS, submit, client).retryable
    refused(Reason.MALFORMED, client.submit, job, key=KEY, idempotency_key="")
    assert states(client, "same") == ["completed"]


def test_a_key_can_ask_for_another_run_of_a_job_that_did_not_complete(client, elsewhere, job):
    def submit(caller, **more):
        return caller.submit(job, idempotency_key="again", **IDLE, **more)

    first = submit(client)
    assert submit(client, rerun_failed=True).id == first.id
    client.cancel(first)
    second = submit(client, rerun_failed=True)
    assert (second.id != first.id, second.repeated) == (True, False)
    assert submit(elsewhere, rerun_failed=True).id == second.id
    assert submit(client).id == first.id
    refused(Reason.EXISTS, submit, client, rerun_failed=True, env={"OTHER": "content"})
    refused(Reason.MALFORMED, client.submit, job, rerun_failed=True, **IDLE)


def test_a_failed_call_runs_again_if_its_key_says_so(client):
    options = {"client": client, "key": KEY, "regions": "eu", "classification": "research"}
    divide = keyquorum.job(idempotency_key="divide", rerun_failed=True, **options)(lambda: 1 / 0)
    assert len({refused(Reason.JOB_FAILED, divide).details["job"] for _ in range(2)}) == 2


def test_the_command_takes_the_key(running, client, job):
    command = [*program("keyquorum"), "job", "submit", str(job), "--key", KEY, "--evidence", "tdx", "--json"]
    command += ["--profile", str(running.layout.profile), "--idempotency-key", "flag"]
    first = client.submit(job, idempotency_key="flag", **IDLE)
    with forked.Popen(command, stdout=subprocess.PIPE) as process:
        said = json.load(process.stdout)
    assert (said["job_id"], said["repeated"]) == (first.id, True)


def test_simultaneous_submits_with_one_key_get_one_job(client, job):
    with ThreadPoolExecutor(4) as pool:
        jobs = list(pool.map(lambda _: client.submit(job, idempotency_key="race", name="race", **IDLE), range(4)))
    assert len({each.id for each in jobs}) == 1
    assert [state for state in states(client, "race") if state != "cancelled"] == ["ready"]


def test_a_repeated_array_gets_only_its_missing_jobs(client, elsewhere, job):
    first = client.submit_array(job, "0-1", key=KEY, idempotency_key="sweep")
    client.wait(first[1], timeout=60)
    client.delete(first[1])
    again = elsewhere.submit_array(job, "0-1", key=KEY, idempotency_key="sweep")
    assert (again[0].id, again[1].repeated) == (first[0].id, False)
    assert elsewhere.wait(again[1], timeout=60) == "completed"
    assert client.submit_array(job, "0-1", key=KEY, idempotency_key="sweep")[1].id == again[1].id


def test_a_coordinator_cannot_pass_off_the_job_of_another_key(client, job, monkeypatch):
    tag = os.urandom(32)
    monkeypatch.setattr(Idempotency, "tag", tag)  # the coordinator then answers with the first job
    client.submit(job, idempotency_key="monday", **IDLE)
    refused(Reason.EXISTS, client.submit, job, idempotency_key="tuesday", **IDLE)


def test_a_repeated_call_of_a_function_gets_the_first_value(client):
    @keyquorum.job(client=client, key=KEY, regions="eu", classification="research")
    def draw(size):
        return os.urandom(size)

    once = draw.with_options(idempotency_key="draw")
    assert once(16) == once(size=16)
    refused(Reason.EXISTS, once, 17)


def test_a_wait_says_why_in_the_log_and_in_its_error(client, job, monkeypatch, caplog):
    monkeypatch.setattr(wait_reasons, "FIRST_SECONDS", 0.01)
    waiting = client.submit(job, **IDLE)
    error = refused(Reason.TIMEOUT, client.result, waiting, timeout=1)
    assert ("tdx" in error.message, error.retryable, error.details["job"]) == (True, True, waiting.id)
    assert [f"job {waiting.id} waits for" in line and "tdx" in line for line in caplog.messages] == [True]


def test_a_block_that_fails_cancels_its_jobs(client, job):
    kept, lost = (client.submit(job, **IDLE) for _ in range(2))
    with client.cancel_on_error(kept):
        pass
    with pytest.raises(KeyboardInterrupt, match=f"{lost.id} was cancelled"), client.cancel_on_error(lost):
        raise KeyboardInterrupt
    assert [client.job(each).state for each in (kept, lost)] == ["ready", "cancelled"]


def test_a_client_that_closes_first_cancels_the_jobs_of_its_tasks(running, client, job):
    def task():
        with other.cancel_on_error(guarded):
            other.result(guarded, progress=lambda report: waiting.set())

    guarded, unguarded = (client.submit(job, **IDLE) for _ in range(2))
    waiting = threading.Event()
    with ThreadPoolExecutor() as threads, running.connect() as other:
        future = threads.submit(task)
        assert waiting.wait(30)
    assert future.exception().__notes__ == [f"Job {guarded.id} was cancelled."]
    assert [client.job(each).state for each in (guarded, unguarded)] == ["cancelled", "ready"]


def test_an_asynchronous_client_that_closes_first_does_so_too(client, job):
    async def flow():
        async def task():
            async with other.cancel_on_error(submitted):
                guarding.set()
                await asyncio.sleep(100)

        guarding = asyncio.Event()
        async with keyquorum.aio.connect(client.profile) as other:
            waiting = asyncio.create_task(task())
            await guarding.wait()
        waiting.cancel()

    submitted = client.submit(job, **IDLE)
    asyncio.run(flow())
    assert client.job(submitted).state == "cancelled"


GUARDED = """
import signal, sys, time, keyquorum
if sys.argv[3] == "handled":  # as Airflow does
    signal.signal(signal.SIGTERM, lambda *_: print("the usual handler", flush=True))
with keyquorum.connect(sys.argv[1]) as client, client.cancel_on_error(sys.argv[2]):
    signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.parametrize(("how", "ends"), [("default", (-signal.SIGTERM, "")), ("handled", (0, "the usual handler\n"))])
def test_sigterm_cancels_a_guarded_job_and_keeps_its_usual_effect(running, client, job, how, ends):
    submitted = client.submit(job, **IDLE)
    command = [sys.executable, "-c", GUARDED, running.layout.profile, submitted.id, how]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == ends, done.stderr
    assert client.job(submitted).state == "cancelled"


def keyquorum_job(running, *words):
    command = [*program("keyquorum"), "job", *words, "--profile", str(running.layout.profile)]
    return forked.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_a_terminated_command_cancels_its_job_on_request(running, client, job):
    words = "submit", str(job), "--key", KEY, "--evidence", "tdx", "--wait", "--cancel-on-error"
    with keyquorum_job(running, *words) as process:
        submitted = next(line for line in process.stderr if line.startswith("job ")).split()[1]
        process.terminate()
        assert f"Job {submitted} was cancelled." in process.stderr.read()
    assert client.job(submitted).state == "cancelled"


def test_an_array_is_followed_and_cancelled_as_a_whole(running, client, job, caplog):
    array = client.submit_array(job, "3,5,7", **IDLE)
    other = client.submit_array(job, "3,5", **IDLE)
    ids = {index: member.id for index, member in array.items()}
    assert {index: member.id for index, member in client.array(array[5]).items()} == ids
    with keyquorum_job(running, "show", ids[7], "--array", "--follow") as following:
        with keyquorum_job(running, "cancel", ids[5], "--array") as cancelling:
            assert cancelling.communicate()[1].strip() == "3 cancelled"
        assert [line.split() for line in following.stdout] == [[str(i), id_, "cancelled"] for i, id_ in ids.items()]
    assert [member.state for member in client.array(other[3]).values()] == ["ready", "ready"]

    client.delete(ids[7])
    assert list(client.array(ids[3])) == [3, 5]
    assert "only 2 of the array's 3 jobs" in caplog.text
    refused(Reason.MALFORMED, client.array, client.submit(job, **IDLE))


def test_an_array_stays_one_when_its_first_job_is_rerun(client, job):
    options = {**IDLE, "idempotency_key": "one array", "rerun_failed": True}
    first = client.submit_array(job, "0,1", **options)
    client.cancel(first[0])
    second = client.submit_array(job, "1,0", **options)
    assert (second[0].id != first[0].id, second[1].id) == (True, first[1].id)
    cancelled = {index: (member.id, member.state) for index, member in client.cancel_array(second[0]).items()}
    assert cancelled == {index: (member.id, "cancelled") for index, member in second.items()}


@pytest.mark.parametrize(
    ("cause", "key", "state"),
    [(KeyboardInterrupt, "ctrl-c", "cancelled"), (SystemExit, None, "cancelled"), (SystemExit, "evicted", "ready")],
)
def test_an_interrupted_call_cancels_its_job_unless_a_retry_needs_it(client, monkeypatch, cause, key, state):
    def interrupted(job, timeout):
        raise cause

    monkeypatch.setattr(client, "result", interrupted)
    name = f"interrupted-{key}"
    remote = keyquorum.job(
        client=client, regions="eu", classification="research", idempotency_key=key, name=name, **IDLE
    )
    with pytest.raises(cause):
        remote(lambda: 1)()
    assert states(client, name) == [state]


def test_a_submit_that_cannot_keep_its_key_leaves_no_open_job(elsewhere, job):
    elsewhere.profile.state_dir.write_text("not a folder")
    refused(Reason.STORAGE, elsewhere.submit, job, key=KEY, name="unwritable")
    assert states(elsewhere, "unwritable") == ["cancelled"]


def test_pickles_have_no_secret_and_work(running, client, job):
    submitted = client.submit(job, env={"PATIENT": "Zebra"}, name="Quagga", **IDLE)
    data = pickle.dumps((client.profile, client, submitted))
    for secret in ("Zebra", "Quagga", "main.py", "PRIVATE KEY", running.layout.owner_passphrase.read_text()):
        assert secret.encode() not in data
    profile, other, handle = pickle.loads(data)
    with other:
        assert (profile.roster, other.job(handle).name) == (client.profile.roster, "Quagga")
    assert pickle.dumps(other) == pickle.dumps(running.connect()), "caches hash their arguments"


def test_a_pickled_profile_does_not_act_for_someone_else(client, monkeypatch):
    data = pickle.dumps(client.profile)
    monkeypatch.setenv("KEYQUORUM_FOR", "bob")
    refused(Reason.ROLE, pickle.loads, data)


def test_an_asynchronous_client_serves_several_event_loops(client, job):
    other = pickle.loads(pickle.dumps(keyquorum.aio.connect(client.profile)))

    async def task():
        submitted, _ = await asyncio.gather(other.submit(job, **IDLE), other.jobs(limit=1))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05), other.cancel_on_error(submitted):
                await other.wait(submitted)
        return (await other.job(submitted)).state

    assert [asyncio.run(task()) for _ in range(2)] == ["cancelled"] * 2
    asyncio.run(other.close())


def test_parallel_tasks_upload_their_input_once_and_each_may_delete_its_job(running, client, large):
    def submit(number):
        with running.connect() as own:
            return own.submit(large, key=KEY, env={"N": str(number)})

    def begin_others(progress):
        if progress.stage is Stage.OPEN and not others:
            others.extend(pool.submit(submit, number) for number in (1, 2))

    others = []
    with ExitStack() as stack, ThreadPoolExecutor(2) as pool:
        running.cluster.worker.stop()  # so that the others need the input after the deletion
        stack.callback(running.cluster.start, [running.cluster.worker])
        jobs = [client.submit(large, key=KEY, progress=begin_others), *(other.result() for other in others)]
        uploader = client.cancel(jobs[0]).id
        assert client.delete(uploader)
    assert [job.job.manifest.options.apart["inputs"] for job in jobs] == ["", uploader, uploader]
    refused(Reason.NOT_FOUND, client.job, uploader)
    assert uploader not in [job.id for job in client.jobs()]
    assert [client.wait(job, timeout=60) for job in jobs[1:]] == ["completed"] * 2


def test_a_task_uploads_the_input_itself_if_it_vanishes_during_the_submit(running, client, large):
    first = client.submit(large, **IDLE)
    stored = running.layout.coordinator / "artifacts" / "jobs" / first.id

    def vanish(progress):
        if progress.stage is Stage.OPEN:
            shutil.rmtree(stored, ignore_errors=True)

    second = client.submit(large, name="vanished", progress=vanish, **IDLE)
    assert second.job.manifest.options.apart == {"inputs": ""}
    eventually(lambda: states(client, "vanished") == ["cancelled", "ready"], "the first attempt ends")
