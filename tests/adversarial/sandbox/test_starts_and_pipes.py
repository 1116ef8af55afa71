"""Promise: a job's start shows nothing of granted data, and a job or service stays within its files and limits."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from keyquorum import Reason
from keyquorum_gpu_worker.sandbox.scratch import measure
from tests.support.ceremonies import refused
from tests.support.jobs.bench import SERVICE, with_namespaces
from tests.support.rights.clean_room import room, running

__all__ = ["room", "running"]
pytestmark = pytest.mark.slow


@with_namespaces
def test_the_search_for_a_program_shows_no_name_in_the_data_before_the_review(room, tmp_path):
    (tmp_path / "records/smith").mkdir(parents=True)
    (tmp_path / "records/smith/scan").write_text("scan")
    key, sealed, seen = room.running.key, tmp_path / "records.kqs", []
    room.ward.encrypt(key, tmp_path / "records", sealed, classification="research", name="records")
    room.ward.data_push(sealed)
    for name in ("smith", "jones"):
        settings = room.job("", '"ward/records" = "/data/a"') / "job.toml"
        settings.write_text(settings.read_text().replace("python main.py", f"/./data/a/{name}/../../../bin/true"))
        room.approve(room.ward, room.lab.grant_request("ward/records", settings.parent, review_outputs=True).id)
        job = room.lab.submit(settings.parent, key=key).id
        room.lab.wait(job, timeout=60)
        seen.append((room.lab.job(job).state, b"".join(room.lab.logs(job))))
    assert seen[0] == seen[1]
    refused(Reason.APPROVAL, room.lab.result, job)


@with_namespaces
def test_a_service_cannot_change_a_named_pipe_of_the_agents_log(tmp_path):
    os.mkfifo(log := tmp_path / "log", 0o600)
    with log.open("r+b", buffering=0) as pipe:
        script = "chmod 666 /proc/self/fd/1; echo one"
        subprocess.run([sys.executable, "-c", SERVICE, script], stdout=pipe, check=True, timeout=20)
        assert (log.stat().st_mode & 0o777, pipe.read(100)) == (0o600, b"one\n")


@with_namespaces
def test_a_service_cannot_take_lines_from_the_agents_log():
    reader, writer = os.pipe()
    os.write(writer, b"earlier\n")
    script = "exec 3>&1; dd if=/dev/fd/3 of=/dev/null iflag=nonblock; echo one"
    with open(reader, "rb") as log:
        with open(writer, "wb") as pipe:
            subprocess.run([sys.executable, "-c", SERVICE, script], stdout=pipe, check=True, timeout=20)
        assert log.read() == b"earlier\none\n"


def test_a_removed_file_hides_no_others_from_the_limits(tmp_path, monkeypatch):
    for name in "ab":
        (tmp_path / name).write_bytes(os.urandom(1 << 20))
    scandir = os.scandir

    @contextmanager
    def list_and_remove(folder):
        entries = list(scandir(folder))
        (tmp_path / entries[0].name).unlink()
        yield entries

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", list_and_remove)
        assert measure(tmp_path).size >= 1 << 20


@with_namespaces
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can start a service as another user")
def test_a_service_with_its_own_user_can_open_its_output():
    command = [sys.executable, "-c", SERVICE.replace("None", "54321"), "echo one > /dev/stdout"]
    done = subprocess.run(command, capture_output=True, check=True, timeout=20)
    assert (done.stdout, done.stderr) == (b"one\n", b"")
