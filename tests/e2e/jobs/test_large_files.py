"""Large inputs and results travel as blocks, and an unchanged input is neither read nor sent again."""

import hashlib
import json
import os
import shutil

import pytest
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum.jobs import separate_inputs
from keyquorum.jobs.arrays import ArrayFolder
from keyquorum.jobs.folders.bundling import EncryptedFolder
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.folders.stamps import stamp_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_local.layout import REGION
from keyquorum_runtime.blocks.signed_urls import StoreConnection
from tests.support.software import image_config, write

pytestmark = pytest.mark.slow

SIZE = (17 << 20) + 5


@pytest.fixture(scope="module")
def client(running):
    with running.connect() as connected:
        yield connected


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(separate_inputs, "APART_BYTES", 8 << 20)
    (tmp_path / "job.toml").write_text(
        f'entrypoint = ["sh", "run.sh"]\nclassification = "research"\nregions = ["{REGION}"]\n'
    )
    (tmp_path / "run.sh").write_text('sha256sum input; cp input "$KEYQUORUM_OUTPUT"\n')
    (tmp_path / "input").write_bytes(os.urandom(SIZE))
    return tmp_path


@pytest.fixture
def moved(monkeypatch):
    """The objects that this process has read or written directly."""
    paths, exchange = [], StoreConnection.exchange

    def noting(self, url, path, size, data):
        answer = exchange(self, url, path, size, data)
        paths.append(path.split("/")[2])
        return answer

    monkeypatch.setattr(StoreConnection, "exchange", noting)
    return paths


def runs_with_its_input(client, job, folder):
    with client.result(job, timeout=60) as result:
        data = (folder / "input").read_bytes()
        assert hashlib.sha256(data).hexdigest().encode() in result.log
        assert result.files["input"] == data
        return result.manifest.options.apart


def source(client, job):
    """The job whose input this one uses."""
    client.cancel(job)
    client.wait(job, timeout=60)
    return job.job.manifest.options.apart["inputs"]


def test_an_input_is_sent_once_until_it_changes(running, client, folder, moved):
    first = client.submit(folder, key=running.key)
    assert runs_with_its_input(client, first, folder) == {"inputs": ""}
    assert moved == ["inputs"] * 3 + ["result"] * 3

    moved.clear()
    with (folder / "run.sh").open("a") as script:
        script.write("echo other code\n")
    reports = []
    second = client.submit(folder, key=running.key, progress=reports.append)
    assert moved == []
    stamped = stamp_of(next(file for file in read_folder(folder).files if file.name == "input"))
    assert any(each.stage == "read" for each in reports) is not bool(stamped)
    assert runs_with_its_input(client, second, folder) == {"inputs": first.id}

    before = (folder / "input").stat()
    with (folder / "input").open("r+b") as file:
        file.write(b"changed")
    os.utime(folder / "input", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert runs_with_its_input(client, client.submit(folder, key=running.key), folder) == {"inputs": ""}


def test_an_input_is_sent_again_for_other_workers_or_epochs_and_when_it_is_gone(running, client, folder):
    client.key_create("parts")

    def submit(**options):
        return client.submit(folder, key="parts", evidence="tdx", **options)  # no worker here takes these jobs

    first = submit()
    assert source(client, first) == ""
    assert source(client, submit(purposes="training")) == ""
    waiting = submit()
    assert client.delete(first)
    assert source(client, waiting) == first.id
    assert not list(client.profile.state_dir.glob(f"uploads/*.{first.id}"))
    again = submit()
    assert source(client, again) == ""

    shutil.rmtree(running.layout.coordinator / "artifacts" / "jobs" / again.id / "inputs")
    assert source(client, submit()) == ""

    client.key_rotate("parts")
    assert source(client, submit()) == ""


def test_a_large_input_has_a_blake3_digest_which_the_worker_checks(running, client, folder, monkeypatch):
    monkeypatch.setattr(EncryptedFolder, "_untouched", lambda *_: True)
    found = blake3((folder / "input").read_bytes()).hexdigest()

    def change(report):
        if report.stage == "open":
            (folder / "input").write_bytes(bytes(SIZE))

    job = client.submit(folder, key=running.key, purposes="changed", progress=change)
    assert [each.blake3 for each in job.job.manifest.subjects] == [found, ""]
    with pytest.raises(KeyquorumError, match="has a different digest than in the manifest"):
        client.result(job, timeout=60)


def test_an_unchanged_image_is_neither_read_nor_sent_again(running, client, folder, moved):
    layer, listing = (folder / "input").read_bytes(), [{"Config": "c.json", "Layers": ["0.tar"]}]
    (folder / "input").unlink()
    write(folder / "image", {"0.tar": layer, "c.json": image_config([layer]), "manifest.json": json.dumps(listing)})
    with (folder / "job.toml").open("a") as settings:
        settings.write('image = "image"\n')
    reports = []
    first = client.submit(folder, key=running.key, evidence="tdx")  # no worker here takes these jobs
    second = client.submit(folder, key=running.key, evidence="tdx", progress=reports.append)
    client.cancel(first)
    client.cancel(second)
    assert second.job.manifest.options.blocks == first.job.manifest.options.blocks != ""
    assert second.job.manifest.subjects[-1].sha256 == hashlib.sha256(layer).hexdigest()
    assert moved == ["blocks"] * 3
    assert any(each.stage == "read" for each in reports) is not bool(stamp_of(read_folder(folder).files[-1]))


def test_the_jobs_of_an_array_share_the_input(running, client, folder, moved):
    jobs = client.submit_array(folder, range(2), key=running.key)
    assert moved == ["inputs"] * 3
    assert runs_with_its_input(client, jobs[1], folder) == {"inputs": jobs[0].id}


def test_streams_continue_where_the_direct_way_fails(running, client, folder, monkeypatch):
    (folder / "input").write_bytes(os.urandom(1 << 20) * 73)  # only the last block fails
    exchange, reports = StoreConnection.exchange, []

    def failing(self, url, path, size, data):
        if path.endswith("/00000009"):
            raise UnavailableError(Reason.STORAGE, "no route")
        return exchange(self, url, path, size, data)

    monkeypatch.setattr(StoreConnection, "exchange", failing)
    job = client.submit(folder, key=running.key, progress=reports.append)
    sent = [each for each in reports if (each.stage, each.part) == ("upload", "inputs")]
    broke = next(number for number, each in enumerate(sent) if "no route" in each.detail)
    assert sent[broke + 1].done == 72 << 20
    runs_with_its_input(client, job, folder)


def test_an_input_that_changes_while_an_array_is_submitted_is_not_taken_for_the_old_one(
    running, client, folder, monkeypatch
):
    runs_with_its_input(client, client.submit(folder, key=running.key), folder)
    read = ArrayFolder.read

    def then_changed(*given):
        found = read(*given)
        with (folder / "input").open("r+b") as file:
            file.write(b"changed")
        return found

    monkeypatch.setattr(ArrayFolder, "read", then_changed)
    client.wait(client.submit_array(folder, range(1), key=running.key)[0], timeout=60)
    runs_with_its_input(client, client.submit(folder, key=running.key), folder)


def test_keys_that_a_keeper_gave_out_open_no_later_note(running, client, folder, monkeypatch):
    given, resume_key = [], Identity.resume_key

    def noting(self, state):
        given.append(resume_key(self, state))
        return given[-1]

    monkeypatch.setattr(Identity, "resume_key", noting)
    source(client, client.submit(folder, key=running.key))
    earlier = set(given)
    (folder / "input").write_bytes(os.urandom(SIZE))
    job = client.submit(folder, key=running.key)
    key = given[-1]  # the note is the last thing that a submit writes
    source(client, job)
    (note,) = client.profile.state_dir.glob(f"uploads/*.{job.id}")
    data = note.read_bytes()
    assert key not in earlier
    assert AESGCM(key).decrypt(data[:12], data[12:], note.name.encode())
