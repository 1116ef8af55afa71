"""A job's output becomes a data set, and the next job reads it, although it never comes home."""

import json
import os
import subprocess

import pytest

import keyquorum
from keyquorum import Reason, Stage
from keyquorum_local.layout import program
from tests.support import forked
from tests.support.ceremonies import refused
from tests.support.cluster import KEY, eventually
from tests.support.software import write

pytestmark = pytest.mark.slow

SETTINGS = 'classification = "research"\nregions = ["eu"]\n'
TRAIN = "mkdir model && head -c 20000000 /dev/urandom >model/weights && sha256sum <model/weights"


@pytest.fixture
def client(running):
    with running.connect() as connected:
        yield connected


@pytest.fixture
def submit(client, tmp_path):
    folder = write(tmp_path / "job", {"job.toml": SETTINGS, "README": ""})
    return lambda script, **options: client.submit(folder, key=KEY, entrypoint=["sh", "-c", script], **options)


def stored(running, job):
    """The digests of the job's outputs whose blocks are in the store."""
    store = running.layout.coordinator / "artifacts"
    return [path.name for path in store.glob(f"jobs/{job.id}/outputs/*") if (store / "data" / path.name).exists()]


def test_an_output_reaches_the_next_job_without_coming_home(running, client, submit):
    first = submit(TRAIN, outputs={"abroad": "model/"}, idempotency_key="abroad")
    downloads = []
    with client.result(first, progress=downloads.append) as result:
        (made,), digest = result.outputs.values(), result.log
        assert not result.files
    assert sum(report.total for report in downloads if report.stage is Stage.DOWNLOAD) < 10_000
    assert (made.reference, made.job, made.regions) == ("abroad@1", first.id, ("eu",))

    second = submit("echo newer >model", outputs={"abroad": "model"})
    assert client.wait(second) == "completed"
    retried = submit(TRAIN, outputs={"abroad": "model/"}, idempotency_key="abroad")
    with client.result(retried) as result:
        assert result.outputs["abroad"].reference == "abroad@1"
    client.delete(first)

    reader = submit("sha256sum </old/weights; cat /new", data={"abroad@1": "/old", "abroad": "/new"})
    with client.result(reader) as result:
        assert result.log == digest + b"newer\n"
    shares = client.telemetry(reader).time_shares
    assert sum(shares.values()) == pytest.approx(1)
    assert all(shares[step] > 0 for step in ("attestation", "data", "program"))


def test_an_output_that_no_one_has_signed_is_deleted_with_its_job(running, client, submit):
    job = submit("echo 1 >table", outputs={"unsigned": "table"})
    eventually(lambda: client.job(job).final, "the job ends")
    (digest,) = stored(running, job)
    assert "unsigned" not in [data_set.name for data_set in client.data_sets()]
    client.delete(job)
    assert not (running.layout.coordinator / "artifacts" / "data" / digest).exists()


def test_a_removed_output_does_not_come_back_with_its_result(client, submit, caplog):
    job = submit("echo 1 >table; echo done", outputs={"removed-output": "table"})
    client.result(job).close()
    client.data_remove("removed-output")
    with client.result(job) as result:
        assert (result.log, result.outputs) == (b"done\n", {})
    assert "no longer stored" in caplog.text
    assert "removed-output" not in [data_set.name for data_set in client.data_sets()]


@pytest.mark.parametrize(
    ("script", "said"), [("echo 1 >a; echo 2 >b; exit 3", "exit code 3"), ("echo 1 >a", "wrote nothing to b")]
)
def test_a_job_that_fails_makes_no_version_and_loses_no_file(running, client, submit, script, said):
    job = submit(script, outputs={"partial-a": "a", "partial-b": "b"})
    with pytest.raises(keyquorum.JobFailedError, match=said) as caught:
        client.result(job)
    with caught.value.result as result:
        assert (result.files["workdir/a"], result.outputs, stored(running, job)) == (b"1\n", {}, [])


def test_the_owner_signs_no_header_that_the_worker_has_not_made(running, client, submit):
    job = submit("echo 1 >table", outputs={"exchanged": "table"})
    eventually(lambda: client.job(job).final, "the job ends")
    (path,) = (running.layout.coordinator / "artifacts").glob(f"jobs/{job.id}/outputs/*")
    header = json.loads(path.read_text())
    path.write_text(path.read_text().replace(header["wrapped_key"], "A" * 64))
    refused(Reason.DIGEST, client.result, job)
    client.delete(job)


def test_an_output_inherits_its_inputs_limits_and_bad_labels_are_refused_at_home(client, submit, tmp_path):
    table = write(tmp_path, {"table": "x"}) / "table"
    for purpose in ("audit", "training"):
        client.data_push(table, key=KEY, name=f"for-{purpose}", classification="research", purposes=[purpose])
    options = {"outputs": {"limited": "copy"}, "purposes": ["audit"]}
    with client.result(submit("cp /a copy", data={"for-audit": "/a"}, **options)) as result:
        assert result.outputs["limited"].purposes == ("audit",)

    newest = client.jobs(limit=1)
    refused(Reason.POLICY, lambda: submit("true", data={"for-audit": "/a", "for-training": "/b"}, **options))
    with pytest.raises(keyquorum.KeyquorumError, match="only one newest version"):
        client.submit_array(tmp_path / "job", "0-1", key=KEY, entrypoint="true", **options)
    with pytest.raises(keyquorum.KeyquorumError, match="option of an executor"):
        client.executor(key=KEY, classification="research", regions="eu", **options)
    assert client.jobs(limit=1) == newest


def test_the_command_shows_the_version_that_it_has_made(running, tmp_path):
    folder = write(tmp_path / "job", {"job.toml": SETTINGS, "README": ""})
    variables = {"KEYQUORUM_PROFILE": str(running.layout.profile)}
    variables["KEYQUORUM_PASSPHRASE"] = running.layout.owner_passphrase.read_text()
    words = ["job", "submit", str(folder), "--key", KEY, "--output", "shown", "--wait", "--", "touch", "shown"]
    done = forked.run(
        [*program("keyquorum"), *words], env=os.environ | variables, stdout=subprocess.PIPE, text=True, check=True
    )
    assert "shown@1" in done.stdout
