"""The UEFI disk, booted as in a cloud: from NVMe, with a TPM, DHCP and a scratch disk."""

import contextlib
import json
import os
import shutil
import tempfile
import time
from pathlib import Path

import numpy
import pytest

import keyquorum
from deploy.guest.emulator import nvme, require_programs
from deploy.guest.trial import trial
from deploy.images.role_files import ROOT
from keyquorum.jobs.job import FINAL_STATES

pytestmark = [pytest.mark.release_check, pytest.mark.timeout(7200)]

SECRET = b"patient 4711 has a rare disease\n"
READ_THE_DATA = """
import json, os
rows = open("/data/cohort/rows.txt", "rb").read()
with open("copy", "wb") as copy:
    copy.write(rows)
    os.fsync(copy.fileno())
room = os.statvfs(".")
print(json.dumps({"rows": len(rows.splitlines()), "gib": round(room.f_blocks * room.f_frsize / 2**30)}))
"""
REWRITE_AND_READ = """
import errno, os, time
file = os.open("blocks", os.O_RDWR | os.O_CREAT)
for version in range(1, 60):
    data = bytes([version]) * (4 << 20)
    os.pwrite(file, data, 0)
    os.fsync(file)
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    time.sleep(6)
    try:
        found = b"".join(os.pread(file, 4096, at) for at in range(0, len(data), 4096))
    except OSError as error:
        print(errno.errorcode[error.errno])
        break
    assert found == data, "the job read other data than it wrote"
os.unlink("blocks")  # the worker could not read it as an output either
"""


@pytest.fixture(scope="module")
def cloud(built):
    """A cluster that has enrolled the machine and accepts the predicted values. The machine runs until `stop`."""
    require_programs()
    with (
        tempfile.TemporaryDirectory() as folder,  # a short path, for sockets
        trial(Path(folder), built, cloud=True) as made,
        contextlib.ExitStack() as running,
    ):
        made.scratch = Path(folder, "scratch.raw")
        with made.scratch.open("wb") as disk:
            disk.truncate(4 << 30)
        made.machine = running.enter_context(made.boot(made.volume(enrol=True), options=nvme("c", made.scratch)))
        made.stop = running.close
        made.client.key_create("demo")
        made.quoted = made.enrol(made.machine)
        made.predicted = made.accept_image(made.quoted)
        yield made


def job_folder(folder, code, settings=""):
    folder.mkdir()
    (folder / "main.py").write_text(code)
    head = 'entrypoint = ["python", "main.py"]\nclassification = "research"\n'
    (folder / "job.toml").write_text(f"{head}[resources]\nmemory_mib = 512\n{settings}")
    return folder


def verified_log(cloud, job):
    with cloud.client.result(job) as result:
        assert list(result.evidence) == ["tpm2"]
        return result.log.decode()


def test_the_predicted_pcrs_are_the_quoted_ones(cloud):
    for name in ("pcr2", "pcr4", "pcr9"):
        assert cloud.predicted[name] == cloud.quoted[name], name


def test_a_job_reads_a_sealed_data_set_and_the_disk_shows_none_of_it(cloud, tmp_path):
    (tmp_path / "cohort").mkdir()
    (tmp_path / "cohort/rows.txt").write_bytes(SECRET * 10_000)
    owner = {"identity": cloud.layout.root / "alice.key.json", "passphrase": cloud.layout.owner_passphrase.read_text()}
    key = cloud.client.key_export("demo")
    keyquorum.seal(tmp_path / "cohort", tmp_path / "c.kqs", to=key, name="cohort", classification="research", **owner)
    cloud.client.data_push(tmp_path / "c.kqs")
    job = cloud.submit(job_folder(tmp_path / "job", READ_THE_DATA, '[data]\ncohort = "/data/cohort"\n'), "demo")
    assert cloud.machine.expect("job done")["outcome"] == "completed"
    assert json.loads(verified_log(cloud, job)) == {"rows": 10_000, "gib": 4}
    written = b"".join(blocks_of(cloud.scratch).values())
    assert len(written) > len(SECRET) * 10_000
    assert SECRET not in written
    assert b"lost+found" not in written, "the file system's own blocks are encrypted too"


def blocks_of(disk):
    """The blocks that are not zeros, by their offsets."""
    blocks = numpy.memmap(disk, numpy.uint64, "r").reshape(-1, 512)
    found = {}
    with disk.open("rb", buffering=0) as file, contextlib.suppress(OSError):  # ENXIO: no more data
        while True:
            start = file.seek(file.tell(), os.SEEK_DATA) // 4096
            end = file.seek(file.tell(), os.SEEK_HOLE) // 4096
            found |= {at * 4096: blocks[at].tobytes() for at in range(start, end) if blocks[at, 0]}
    return found


def test_a_job_cannot_read_blocks_that_the_host_has_put_back(cloud, tmp_path):
    job = cloud.submit(job_folder(tmp_path / "job", REWRITE_AND_READ), "demo")
    cloud.machine.expect("key combined")
    before = blocks_of(cloud.scratch)
    while cloud.client.job(job).state not in FINAL_STATES:
        time.sleep(1)
        now = blocks_of(cloud.scratch)
        changed = {at for at, old in before.items() if now.get(at) != old}
        # Only the job's file has long runs of blocks that are written again.
        middles = [at for at in changed if all(at + step * 4096 in changed for step in range(-64, 65))]
        with cloud.scratch.open("r+b") as disk:
            for at in middles[:1]:
                disk.seek(at)
                disk.write(before[at])
        before = now
    cloud.machine.expect("job done")
    assert verified_log(cloud, job) == "EIO\n"


def test_pennylane_finds_the_ground_state_with_its_own_packages(cloud, tmp_path):
    folder = shutil.copytree(ROOT / "examples/pennylane_vqe", tmp_path / "vqe")
    settings = (folder / "job.toml").read_text().replace("wall_seconds = 600", "wall_seconds = 3600")  # for emulation
    (folder / "job.toml").write_text(f'python = "3.13"\n{settings}')
    job = cloud.submit(folder, "demo")
    assert cloud.machine.expect("job done", patience=7000)["outcome"] == "completed"
    with cloud.client.result(job) as result:
        assert list(result.evidence) == ["tpm2"]
        assert json.loads(result.files["result.json"])["energy_hartree"] == pytest.approx(-1.137306, abs=1e-5)


def test_a_host_that_adds_an_argument_by_smbios_gets_no_key(cloud, tmp_path):
    cloud.stop()
    smbios = ("-smbios", "type=11,value=io.systemd.stub.kernel-cmdline-extra=nokaslr")
    with cloud.boot(options=[*nvme("c", cloud.scratch), *smbios]) as machine:
        cloud.submit(job_folder(tmp_path / "job", "pass"), "demo")
        machine.expect("job done")
    assert "key combined" not in machine.console.read_text()
    said = cloud.refusals()
    assert [(each["reason"], "PCR 9" in each["message"]) for each in said.values()] == [("MEASUREMENT", True)] * 5, said
