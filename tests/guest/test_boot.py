"""The booted image, and a host that changes its volume, arguments, clock and memory."""

import asyncio
import base64
import contextlib
import json
import shutil
import socket
import sqlite3
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import pytest

from deploy.guest.binding import bind
from deploy.guest.emulator import manufacture_tpm
from deploy.guest.trial import change_one_byte, trial
from keyquorum import KeyPolicy
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_gpu_worker.config import load_config, load_roster
from keyquorum_gpu_worker.worker import Worker
from tests.support.agents import describe
from tests.support.machines.guest import ADDITIONS, changed_volume

pytestmark = [pytest.mark.release_check, pytest.mark.timeout(3600)]

LOOK_AROUND = """
import json, os, ssl, subprocess, numpy
def opens(path):
    try:
        return open(path, "rb").close() is None
    except OSError:
        return False
print(json.dumps({
    "root": os.getuid() == 0,
    "opens": [each for each in ("/dev/tpmrm0", "/dev/vda", "/dev/ttyS0", "/run/worker/tls-key.pem") if opens(each)],
    "shell": subprocess.check_output("echo a b | awk '{print $2}'", shell=True, text=True),
    "authorities": len(ssl.create_default_context().get_ca_certs()) > 50,
    "sum": float(numpy.linalg.inv(numpy.eye(3)).sum()),
}))
"""


@pytest.fixture
def submit(cluster, tmp_path):
    jobs = []

    def call(code="pass", key="demo"):
        folder = tmp_path / f"job-{len(jobs)}"
        folder.mkdir()
        (folder / "main.py").write_text(code)
        (folder / "job.toml").write_text(
            'entrypoint = ["python", "main.py"]\nclassification = "research"\n[resources]\nmemory_mib = 512\n'
        )
        jobs.append(cluster.submit(folder, key))
        return jobs[-1]

    for name, _ in cluster.layout.custodians:
        (cluster.layout.logs / f"{name}.log").write_text("")
    yield call
    for job in jobs:
        with contextlib.suppress(KeyquorumError):  # it has ended
            cluster.client.cancel(job)


def assert_all_refused(cluster, reason, words):
    said = cluster.refusals()
    assert [(each["reason"], words in each["message"]) for each in said.values()] == [(reason, True)] * 5, said


def with_roster(cluster, signer, **changes):
    real = load_roster(load_config(cluster.layout.worker))
    # A changed first roster would have another cluster id.
    roster = replace(real, version=real.version + 1, previous=real.digest, first_roster=real.cluster_id, **changes)
    return changed_volume(cluster.volume(), {"roster": base64.b64encode(sign_roster(roster, [signer])).decode()})


def refusal_at_start(cluster, volume=b"", image=None):
    with cluster.boot(volume, image=image) as machine:
        error = machine.expect('"error"')["error"]
        assert machine.process.wait(300) == 0, "the machine powers off"
    assert '"ready"' not in machine.console.read_text()
    return error


class Replay:
    """Another machine's source of evidence, which repeats what the guest sent for a job."""

    type, development = "tpm2", False

    def __init__(self, cluster, job):
        path = cluster.layout.coordinator / "coordinator.db"
        with contextlib.closing(sqlite3.connect(path)) as database:
            (sent,) = database.execute("SELECT evidence FROM releases WHERE job_id = ?", [job]).fetchone()
        (self.item,) = EvidenceDocument.parse(sent).items

    def collect(self, binding):
        return self.item


def test_a_job_runs_confined_and_its_quote_helps_no_other_machine(cluster, submit):
    job = submit(LOOK_AROUND)
    with cluster.boot() as machine:
        machine.expect('"ready"')
        machine.type(b"\x03root\necho $((6 * 7))-typed")
        assert machine.expect("job done")["outcome"] == "completed"
    assert "42-typed" not in machine.console.read_text()
    with cluster.client.result(job) as result:
        assert list(result.evidence) == ["tpm2"]
        assert json.loads(result.log) == {"root": False, "opens": [], "shell": "b\n", "authorities": True, "sum": 3}

    async def replay(another):
        worker = Worker(replace(load_config(cluster.layout.worker), sources=(lambda: Replay(cluster, job),)))
        try:
            return await worker.one(another)
        finally:
            await worker.close()

    assert asyncio.run(replay(submit())).outcome != "completed"
    assert_all_refused(cluster, "BINDING", "not bound")


def test_the_agent_runs_a_service_until_it_is_revoked(cluster, tmp_path):
    code = (
        "import glob, json, time, keyquorum_gpu_worker as w\n"
        "print(json.dumps({'got': w.secret('TOKEN').decode(), 'tpms': glob.glob('/dev/tpm*')}), flush=True)\n"
        "time.sleep(3000)"
    )
    settings = 'entrypoint = "python main.py"\nlogs = true\nlease_seconds = 60'
    folder = describe(tmp_path / "svc", "svc", settings, f'tpm2.pcr9 = "{cluster.pcrs["pcr9"]}"', {"main.py": code})
    cluster.client.service_create(folder, key="demo", until="1h")
    with cluster.boot(cluster.volume(service="alice/svc")) as machine:
        assert machine.expect('"tpms"') == {"got": "token of svc", "tpms": []}
        cluster.client.service_revoke("svc")
        assert machine.process.wait(300) == 0
    assert "revoked" in machine.console.read_text().lower()


def test_a_volume_that_adds_operator_root_argument_and_login_stops_the_machine(cluster):
    error = refusal_at_start(cluster, changed_volume(cluster.volume(), ADDITIONS))
    assert (error["reason"], error["actual"]) == ("MALFORMED", ", ".join(sorted(ADDITIONS)))


def test_a_roster_of_the_hosts_operator_stops_the_machine(cluster):
    host = Identity.generate()
    error = refusal_at_start(cluster, with_roster(cluster, host, operators=(Operator("ops", host.public),)))
    assert error["reason"].startswith("SIGNATURE")


def test_a_changed_root_stops_the_machine(cluster, tmp_path):
    image = shutil.copytree(cluster.image, tmp_path / "image")
    (image / "root.squashfs").write_bytes((image / "root.squashfs").read_bytes()[:-1] + b"x")
    assert "does not belong" in refusal_at_start(cluster, image=image)["message"]


def add_an_argument(image):
    (image / "cmdline").write_text((image / "cmdline").read_text() + " nokaslr")


@pytest.mark.parametrize("change", [change_one_byte, add_an_argument])
def test_every_custodian_names_the_pcr_of_a_change(cluster, submit, tmp_path, change):
    image = shutil.copytree(cluster.image, tmp_path / "image")
    change(image)
    with cluster.boot(image=image) as machine:
        submit()
        machine.expect("job done")
    assert_all_refused(cluster, "MEASUREMENT", "PCR 9")


def test_a_clock_set_back_revives_an_expired_roster_but_gets_no_key(cluster, submit):
    then = int(time.time()) - 2 * 86400
    volume = with_roster(cluster, cluster.operator, issued_at=then - 3600, expires_at=then + 3600)
    with cluster.boot(volume, options=["-rtc", time.strftime("base=%Y-%m-%dT%H:%M:%S", time.gmtime(then))]) as machine:
        submit()
        machine.expect('"ready"')
        assert machine.expect("cannot run jobs")["reason"] == "NOT_YET_VALID"
    assert "key combined" not in machine.console.read_text()


def save(monitor, snapshot):
    """Write the machine's memory and devices, with its TPM, to a file."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(monitor))
        connection.sendall(f'migrate "exec:cat > {snapshot}"\nquit\n'.encode())
        while connection.recv(4096):
            pass


def test_a_resumed_snapshot_loses_its_key_and_gets_no_other(cluster, submit):
    monitor, snapshot, elsewhere = (cluster.layout.root / name for name in ("monitor", "snapshot", "elsewhere"))
    cluster.client.key_create("short", policy=KeyPolicy(lease_seconds=60, reattest_seconds=60))
    held = submit("import time; time.sleep(3000)", "short")
    with cluster.boot(options=["-monitor", f"unix:{monitor},server=on,wait=off"]) as machine:
        machine.expect("key combined")
        save(monitor, snapshot)
    cluster.client.cancel(held)
    with cluster.boot() as machine:  # the genuine machine goes on
        submit()
        assert machine.expect("job done")["outcome"] == "completed"

    manufacture_tpm(elsewhere, cluster.layout.root / "maker")
    with cluster.boot(tpm=elsewhere, options=["-incoming", f"exec:cat {snapshot}"]) as copy:
        fresh = submit()
        assert copy.expect("job claimed")["job"] == fresh, "so it has given up the first job"
        end = copy.expect("job done")
    assert "key combined" not in copy.console.read_text()
    # The copy's clock is behind. If the difference is small, the copy asks, and custodians see that its TPM went back.
    assert any(words in json.dumps(end) for words in ("reset counter went back", "clock", "NOT_YET_VALID")), end


def test_the_nvidia_variant_runs_its_driver_and_does_not_start_without_a_gpu(cluster, built_nvidia, tmp_path):
    worker = shutil.copytree(cluster.layout.worker, tmp_path / "worker")
    (worker / "worker.toml").write_text((worker / "worker.toml").read_text() + "[nvidia-gpu]\n")
    bind(built_nvidia, worker, tmp_path / "image")
    with cluster.boot(image=tmp_path / "image") as machine:
        absent = machine.expect("kernel modules")["without_hardware"].split()
        error = machine.expect('"error"')["error"]
    assert "nvidia" in absent, "the kernel linked and started the module"
    assert "drivernotloaded" in json.dumps(error).lower().replace(" ", ""), "the worker found the driver's library"


def test_a_guest_without_acpi_programs_runs_a_job_and_can_stop(built, tmp_path):
    (tmp_path / "run.sh").write_text("echo done")
    (tmp_path / "job.toml").write_text('entrypoint = "sh run.sh"\nclassification = "research"\n')
    with tempfile.TemporaryDirectory() as folder, trial(Path(folder), built) as own:
        bind(built, own.layout.worker, own.image, acpi_programs=False)
        with own.boot(own.volume(enrol=True), options=("-smp", "2")) as machine:
            own.client.key_create("demo")
            own.accept_image(own.enrol(machine))
            own.submit(tmp_path, "demo")
            assert machine.expect("job done")["outcome"] == "completed"
        assert refusal_at_start(own, changed_volume(own.volume(), {"unknown": 1}))["reason"] == "MALFORMED"


def test_a_guest_shows_its_evidence_although_its_time_server_is_silent(cluster):
    with cluster.boot(cluster.volume(show_evidence=True, time_server="10.0.2.99")) as machine:
        assert machine.expect("clock not synchronised")["server"] == "10.0.2.99"
        (item,) = machine.expect('{"types"')["items"]
    assert (item["bound"], item["pcrs"]["9"]) == (True, cluster.pcrs["pcr9"])
