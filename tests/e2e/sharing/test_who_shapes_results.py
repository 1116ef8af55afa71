"""A host or a data's owner tries to change what a result contains, or who reads it."""

import errno
import os
from types import SimpleNamespace

import pytest

from keyquorum import Reason
from keyquorum_gpu_worker.data.data_sets import JobData
from keyquorum_gpu_worker.jobs.attempt.outputs import collect_outputs
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from tests.support.ceremonies import refused
from tests.support.rights.clean_room import START, room, running
from tests.support.software import write

__all__ = ["room", "running"]
pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path):
    with ScratchFolder(tmp_path, None) as made:
        yield made


@pytest.mark.parametrize("seconds", [0, 1_000_000_000])
def test_a_clock_that_is_set_back_hides_no_file_of_the_job(folder, monkeypatch, seconds):
    write(folder.work, {"main.py": "input", "table": "old"})
    folder.mark_filled()
    write(folder.work, {"table": "new", "errors": "3"})
    write(folder.output, {"model": "w"})
    lstat = os.lstat

    def with_earlier_clock(path):
        found = lstat(path)
        if os.path.basename(path) not in ("table", "errors", "model"):
            return found
        values = {name: getattr(found, name) for name in dir(found) if name.startswith("st_")}
        return SimpleNamespace(**values | {"st_ctime_ns": seconds * 10**9})

    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", with_earlier_clock)
        outputs = collect_outputs(folder, 1 << 20)
    assert (sorted(outputs.files), outputs.summary) == (["model", "workdir/errors", "workdir/table"], "")


def failing(call, name, number):
    def from_bad_disk(path):
        if os.path.basename(path) == name:
            raise OSError(number, os.strerror(number))
        return call(path)

    return from_bad_disk


@pytest.mark.parametrize("name", ["errors", "output"])
@pytest.mark.parametrize("number", [errno.EIO, errno.EBADMSG, errno.EUCLEAN, errno.EILSEQ, errno.ENOMEM])
def test_under_limits_no_error_of_the_machine_hides_an_allowed_file(folder, monkeypatch, name, number):
    write(folder.output, {"mean": "1", "errors": "3"})
    data = JobData(None)
    data.limits = {"mean": 16, "errors": 16}
    data.screen(JobRun("completed", 0, "", bytearray(), {}, 0.0))
    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", failing(os.lstat, name, number))
        outputs = collect_outputs(folder, 1 << 20)
    refused(Reason.STORAGE, data.allowed, outputs)


@pytest.mark.parametrize("target", ["nothing", "mean/below", "x" * 300, "link"], ids=lambda each: each[:10])
def test_a_bad_link_of_the_job_is_no_error_of_the_disk(folder, target):
    write(folder.output, {"mean": "1"})
    (folder.output / "link").symlink_to(target)
    assert not collect_outputs(folder, 1 << 20).disk_failed


def test_a_listing_that_fails_does_not_turn_inputs_into_outputs(folder, monkeypatch):
    write(folder.work, {"weights": "not for the reviewer"})
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", failing(os.scandir, "work", errno.EIO))
        refused(Reason.STORAGE, folder.mark_filled)


@pytest.mark.parametrize("by_digest", [False, True])
def test_the_datas_owner_cannot_add_a_review_after_the_submission(room, by_digest):
    name = room.digests["ward"] if by_digest else "ward/set"
    job_folder = room.job(START, f'"{name}" = "/data/a"')
    room.ward.grant_create("set", to="alice", until="1d", outputs={"mean": 16})
    cluster = room.running.cluster
    cluster.worker.stop()
    job = room.lab.submit(job_folder, key=room.running.key).id
    room.ward.grant_create("set", to="alice", until="1d", review_outputs=True)
    cluster.start([cluster.worker])
    assert room.lab.wait(job, timeout=100) == "failed"
    assert "the job allows no review" in room.lab.job(job).error.message
    assert not room.ward.grant_reviews()


def test_a_job_can_forbid_a_review_that_its_grant_has_already(room):
    settings = room.job(START) / "job.toml"
    settings.write_text("allow_review = false\n" + settings.read_text())
    room.ward.grant_create("set", to="alice", until="1d", review_outputs=True)
    error = refused(Reason.GRANT, lambda: room.lab.submit(settings.parent, key=room.running.key))
    assert "allows no review" in error.message


def test_a_revoked_grant_with_a_review_is_reported_as_revoked(room):
    room.ward.grant_revoke(room.ward.grant_create("set", to="alice", until="1d", review_outputs=True).id)
    refused(Reason.REVOKED, lambda: room.lab.submit(room.job(START), key=room.running.key))


def test_a_request_cannot_offer_a_review_that_its_job_forbids(room):
    room.ward.grant_reviews()
    settings = room.job(START) / "job.toml"
    settings.write_text("allow_review = false\n" + settings.read_text())
    error = refused(Reason.MALFORMED, lambda: room.lab.grant_request("ward/set", settings.parent, review_outputs=True))
    assert "allow_review" in str(error)
