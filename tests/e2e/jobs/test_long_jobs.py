"""Jobs that are followed, cancelled and moved between workers, and workers that other schedulers start."""

import json
import os
import signal
from contextlib import closing, suppress
from dataclasses import replace

import pytest

import keyquorum
from keyquorum.cli import run
from keyquorum.jobs.arrays import ArrayFolder
from keyquorum.jobs.outcomes.logs import NEXT_ATTEMPT
from keyquorum_core.job.manifest import Subject
from keyquorum_gpu_worker.sandbox.processes import descendants
from tests.support import forked
from tests.support.cluster import eventually, files_in
from tests.support.processes.scheduling import idle, other_worker, submit_script

pytestmark = pytest.mark.slow

RESUMING = """
state = Path(os.environ["KEYQUORUM_CHECKPOINT"], "deep", "state")
state.parent.mkdir(exist_ok=True)
done = len(state.read_text()) if state.exists() else 0
print("private step", done)
state.write_text("x" * (done + 1))
time.sleep(100 if done < 2 else 0)
"""


def until(client, job, detail, after=0):
    with closing(client.watch(job, after=after)) as events:
        return next(event.sequence for event in events if detail in event.detail)


def first_words(client, job):
    with closing(client.logs(job, follow=True, timeout=60)) as parts:
        return next(parts)


def command(running, capsys, *arguments):
    layout = running.layout
    status = run([*map(str, arguments), f"--profile={layout.profile}", f"--passphrase-file={layout.owner_passphrase}"])
    return status, capsys.readouterr().out


def test_a_followed_job_is_cancelled_and_keeps_log_and_output(running, job, capsys):
    with running.connect() as client:
        submitted = submit_script(
            client, job, "(OUT / 'half').write_text('done'); os.write(1, b'begun'); time.sleep(100)"
        )
        parts = client.logs(submitted, follow=True, timeout=60)
        assert next(parts) == b"begun"
        with pytest.raises(keyquorum.UnavailableError, match="not finished"):
            list(client.logs(submitted, follow=True, timeout=0.2))
        assert client.cancel(submitted).state == "cancelled"
        assert list(parts) == []
        with pytest.raises(keyquorum.JobFailedError) as caught:
            client.result(submitted)
        with caught.value.result as result:
            assert (result.statement.outcome, result.log, result.files["half"]) == ("cancelled", b"begun", b"done")
    assert command(running, capsys, "job", "logs", "--follow", submitted.id) == (0, "begun")


@pytest.mark.parametrize(("end", "outcome"), [("time.sleep(100)", "timeout"), ("os.kill(os.getpid(), 9)", "failed")])
def test_a_job_that_is_ended_keeps_log_and_output(running, job, end, outcome):
    script = f"(OUT / 'half').write_text('done'); print('begun'); {end}"
    with running.connect() as client, pytest.raises(keyquorum.JobFailedError) as caught:
        client.result(submit_script(client, job, script, resources={"wall_seconds": 4}))
    with caught.value.result as result:
        assert (result.statement.outcome, result.log, result.files["half"]) == (outcome, b"begun\n", b"done")


SAVES_ON_SIGTERM = """
import signal
state = Path(os.environ["KEYQUORUM_CHECKPOINT"], "deep", "state")
done = state.read_text() if state.exists() else ""
def save(*_):
    time.sleep(0.3)
    state.parent.mkdir(exist_ok=True)
    state.write_text(done + "x")
    sys.exit()
signal.signal(signal.SIGTERM, save)
os.write(1, f"from {done!r}".encode())
time.sleep(100 if len(done) < 2 else 0)
"""


def test_a_job_continues_from_what_it_saved_after_its_time_limit_and_its_cancellation(running, job, tmp_path, capsys):
    options = {"resources": {"wall_seconds": 3}, "idempotency_key": "continued", "rerun_failed": True}
    options["entrypoint"] = ["sh", "-c", "python main.py; exit"]  # SIGTERM ends the shell at once
    with running.connect() as client:
        first = submit_script(client, job, SAVES_ON_SIGTERM, **options)
        with pytest.raises(keyquorum.JobFailedError, match="ended as timeout") as caught:
            client.result(first)
        caught.value.result.close()
        out = tmp_path / "first"
        assert command(running, capsys, "job", "checkpoint", first.id, "--out", out) == (0, f"{out}/deep/state\n")
        assert (out / "deep/state").read_text() == "x"
        with pytest.raises(keyquorum.StateError, match="is not empty"):
            client.fetch_checkpoint(first, out)
        with pytest.raises(keyquorum.RefusedError, match="another number of machines"):
            submit_script(client, job, SAVES_ON_SIGTERM, resume=first, nodes=2)

        second = submit_script(client, job, SAVES_ON_SIGTERM, **options)
        assert first_words(client, second) == b"from 'x'"
        client.cancel(second)
        (last,) = client.fetch_checkpoint(second, tmp_path / "last")
        (previous,) = client.fetch_checkpoint(second, tmp_path / "previous", previous=True)
        assert (previous.read_text(), last.read_text()) == ("x", "xx")

        place = "--key", running.key, "--region", running.region, "--out", tmp_path / "third", "--json"
        status, said = command(running, capsys, "job", "submit", job, "--resume", second.id, *place)
        assert (status, (tmp_path / "third/job.log").read_text()) == (0, "from 'xx'")
        with pytest.raises(keyquorum.StateError, match="has no checkpoint"):
            submit_script(client, job, SAVES_ON_SIGTERM, resume=json.loads(said)["job_id"])


def test_a_file_that_a_signal_has_cut_off_replaces_no_checkpoint(running, job, tmp_path):
    script = """
state = Path(os.environ["KEYQUORUM_CHECKPOINT"], "state")
if not state.exists():
    state.write_text("whole")
    sys.exit(1)
time.sleep(0.1)
state.write_text("half")
os.kill(os.getpid(), 9)
"""
    with running.connect() as client:
        first = submit_script(client, job, script)
        assert client.wait(first, timeout=60) == "failed"
        second = submit_script(client, job, script, resume=first)
        assert b"the previous one is kept" in b"".join(client.logs(second, timeout=60))
        assert [path.read_text() for path in client.fetch_checkpoint(second, tmp_path / "out")] == ["whole"]


def test_a_short_file_replaces_no_checkpoint_although_a_launcher_exits_with_a_status(running, job, tmp_path):
    script = """
folder = Path(os.environ["KEYQUORUM_CHECKPOINT"])
if not any(folder.iterdir()):
    (folder / "model-9.pt").write_bytes(bytes(100_000))
    sys.exit(1)
with (folder / "model-10.pt").open("wb") as file:
    time.sleep(0.1)
    file.write(bytes(19_000))
sys.exit(1)
"""
    with running.connect() as client:
        first = submit_script(client, job, script)
        assert client.wait(first, timeout=60) == "failed"
        second = submit_script(client, job, script, resume=first)
        assert client.wait(second, timeout=60) == "failed"
        assert [path.name for path in client.fetch_checkpoint(second, tmp_path / "out")] == ["model-9.pt"]


def test_a_job_never_resumes_from_half_a_step(running, job):
    script = """
step = Path(os.environ["KEYQUORUM_CHECKPOINT"], "checkpoint-10")
if step.exists():
    sys.exit(0 if len(os.listdir(step)) == 3 else 1)
step.mkdir()
for name in ("model.safetensors", "optimizer.pt", "trainer_state.json"):
    (step / name).write_text(name)
    time.sleep(1.5)
time.sleep(100)
"""
    with running.connect() as client:
        submitted = submit_script(client, job, script)
        until(client, submitted, "checkpoint 1 saved")
        running.cluster.worker.kill()
        running.cluster.start([running.cluster.worker])
        assert client.wait(submitted, timeout=90) == "completed"


@pytest.mark.release_check
def test_a_job_continues_after_a_crash_and_on_another_worker_after_a_drain(running, job, tmp_path):
    with running.connect() as client:
        with idle(running), other_worker(running, tmp_path, "--drain", "0.2") as worker:
            submitted = submit_script(client, job, RESUMING)
            seen = until(client, submitted, "checkpoint 1 saved")
            worker.kill()
            worker.launch()
            until(client, submitted, "checkpoint 1 saved", seen)
            worker.popen.terminate()
            assert worker.popen.wait(30) == 0
        log = b"".join(client.logs(submitted, timeout=60))
        assert log.split(NEXT_ATTEMPT) == [b"private step %d\n" % step for step in range(3)]
        assert (client.job(submitted).state, client.job(submitted).worker) == ("completed", "gpu-1")
        stored = dict(files_in(running.layout.coordinator))
        assert not any(word in data for data in stored.values() for word in (b"private step", b"deep/state"))
        checkpoints = [path for path in stored if f"{submitted.id}/ckpt" in str(path)]
        assert len(checkpoints) == 2
        client.delete(submitted)
        assert not any(path.exists() for path in checkpoints)


def test_a_job_continues_elsewhere_if_all_processes_of_its_worker_get_sigterm(running, job, tmp_path):
    """Slurm stops a step in this way."""
    with running.connect() as client:
        with idle(running), other_worker(running, tmp_path, "--drain", "50") as worker:
            submitted = submit_script(client, job, RESUMING.replace("done < 2", "done < 1"))
            until(client, submitted, "checkpoint 1 saved")
            for pid in (worker.pid, *descendants(worker.pid, 1000)):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
            assert worker.popen.wait(60) == 0
        assert (client.wait(submitted, timeout=90), client.job(submitted).worker) == ("completed", "gpu-1")
        assert b"".join(client.logs(submitted, timeout=60)).endswith(b"private step 1\n")


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs")
def test_one_worker_runs_two_jobs_at_once_and_others_end_with_their_exit_codes(running, job, tmp_path):
    script = """
mark = Path(os.environ["KEYQUORUM_CHECKPOINT"], "mark")
if mark.exists():
    {}
os.write(1, repr(os.sched_getaffinity(0)).encode())
mark.write_text("x")
time.sleep(100)
"""
    with running.connect() as client, idle(running):
        jobs = [submit_script(client, job, script.format(end)) for end in ("sys.exit(42)", "os.kill(os.getpid(), 9)")]
        with other_worker(running, tmp_path, "--jobs", "2", "--drain", "0.2") as pool:
            assert len({first_words(client, each) for each in jobs}) == 2  # each has a CPU of its own
            assert [sorted(each.jobs) for each in client.workers() if each.jobs] == [sorted(each.id for each in jobs)]
            for each in jobs:
                until(client, each, "checkpoint 1 saved")
            pool.popen.terminate()
            assert pool.popen.wait(30) == 0
        assert [client.job(each).state for each in jobs] == ["ready", "ready"]
        for each, status in zip([*jobs, jobs[0]], (42, 137, 125), strict=True):
            done = forked.run([*running.cluster.worker.command, "--job", each.id], capture_output=True, check=False)
            assert done.returncode == status, done.stderr


def test_an_array_delivers_each_result_even_if_one_job_fails(running, job, tmp_path, capsys):
    (job / "main.py").write_text(
        "import os\nindex = int(os.environ['KEYQUORUM_ARRAY_INDEX'])\n"
        "print(6 // index, os.environ['KEYQUORUM_ARRAY_SIZE'])"
    )
    (job / "ballast").write_bytes(bytes(1 << 20))
    status, out = command(
        running, capsys, "job", "submit", job, "--key", running.key, "--region", running.region,
        "--array", "0,2-3", "--priority", "7", "--out", tmp_path / "out", "--json",
    )  # fmt: skip
    shown = [(each["array_index"], each["priority"], each["state"]) for each in json.loads(out)["jobs"]]
    assert (status, shown) == (1, [(0, 7, "failed"), (2, 7, "completed"), (3, 7, "completed")])
    assert [(tmp_path / "out" / index / "job.log").read_text() for index in "23"] == ["3 3\n", "2 3\n"]
    with running.connect() as client:
        newest = [each.id for each in client.jobs(limit=3)]
        assert [each.id for each in client.jobs(limit=2, after=newest[0])] == newest[1:]
    parts = [path for each in newest for path in running.layout.coordinator.rglob(f"{each}/bundle/*/*")]
    assert 1 << 20 < sum(path.stat().st_size for path in parts) < 2 << 20


def test_a_shared_folder_must_match_the_manifest_of_each_job(running, job, monkeypatch):
    """Otherwise an owner could run other code than the one that policies and grants have seen."""
    honest = ArrayFolder.uploaded_by

    def lying(folder, *first):
        shared = honest(folder, *first)
        return replace(shared, hashed=tuple(Subject(each.name, "0" * 64) for each in shared.hashed))

    monkeypatch.setattr(ArrayFolder, "uploaded_by", lying)
    with running.connect() as client:
        jobs = client.submit_array(job, "0-1", key=running.key, regions=running.region)
        with pytest.raises(keyquorum.KeyquorumError, match="different digest"):
            client.result(jobs[1])


def test_lists_show_what_workers_have_and_what_jobs_lack(running, job, capsys):
    with running.connect() as client:
        submitted = submit_script(client, job, "", resources={"gpus": 64})
        eventually(lambda: "the job needs 64" in client.job(submitted).waits_for, "the worker is known")
        assert f"{submitted.id} waits for a worker that can run it" in command(running, capsys, "job", "list")[1]
        client.cancel(submitted)
    assert f"pytest=={pytest.__version__}" in command(running, capsys, "worker", "show", "gpu-1")[1]
