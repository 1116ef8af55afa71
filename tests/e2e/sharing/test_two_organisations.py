"""Data sets and packed jobs on a real cluster, by the real commands. alice is the laboratory."""

import contextlib
import json
import re
import shutil

import pytest

import keyquorum
from keyquorum import Reason
from keyquorum.cli import run
from tests.support.ceremonies import refused
from tests.support.cluster import eventually
from tests.support.custodian import PASSPHRASE
from tests.support.processes.two_owners import add_hospital

pytestmark = pytest.mark.slow

ANALYSIS = """
import os, pathlib  # the laboratory's method
out, cohort = pathlib.Path(os.environ["KEYQUORUM_OUTPUT"]), pathlib.Path("/data/cohort")
records = (cohort / "ages.csv").read_text()
assert not os.access(cohort / "ages.csv", os.W_OK)
ages = [int(line.split(",")[1]) for line in records.splitlines()]
(out / "mean").write_text(str(sum(ages) / len(ages) * int(open("/data/weight").read())))
print(records, flush=True)
(out / "copy").write_text(records)
open("copy", "w").write(records)
"""


@pytest.fixture(scope="module")
def profile(running):
    """The profile of a second owner."""
    return add_hospital(running.layout)


@pytest.fixture
def hospital(profile, tmp_path, capsys, monkeypatch):
    """Runs a command in ``tmp_path``. Without a profile, it cannot reach the cluster."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    monkeypatch.delenv("KEYQUORUM_PROFILE", raising=False)

    def command(line, profile=profile, error=None):
        status = run([*line.split(), "--json", *(["--profile", str(profile)] if profile else [])])
        found = json.loads(capsys.readouterr().out)
        assert (found["error"]["reason"] if status else None) == error, found
        return found

    return command


@pytest.mark.quick
def test_a_laboratory_analyses_a_hospitals_cohort_and_gets_only_the_granted_output(running, hospital, job, tmp_path):
    root, region = running.layout.root, running.region
    with running.connect() as lab:
        lab.key_create("shared", policy=keyquorum.KeyPolicy(lease_seconds=120, reattest_seconds=3))
        exported = hospital("key export shared --out demo.kqpub")
        (tmp_path / "cohort").mkdir()
        (tmp_path / "cohort" / "ages.csv").write_text("Patient Ada,30\nPatient Bo,50\n")
        about = f"--name cohort --classification research --region {region} --fingerprint {exported['operators']}"
        sealed = hospital(f"seal cohort --to demo.kqpub --out c.kqs --identity {root}/hospital.key.json {about}", None)
        hospital("data push c.kqs")
        (tmp_path / "weight").write_text("2")
        lab.encrypt("shared", "weight", "weight.kqs", classification="research", name="weight")
        lab.data_push("weight.kqs")
        (job / "main.py").write_text(ANALYSIS)
        with (job / "job.toml").open("a") as file:
            file.write('[data]\n"hospital/cohort" = "/data/cohort"\nweight = "/data/weight"\n')

        def submit():
            return lab.submit(job, key="shared", regions=[region]).id

        def grant(size=16, more=""):
            code = lab.grant_digest(job, data="hospital/cohort")
            limits = f"--entrypoint-sha256 {code} --expires 1h --region {region} --output mean={size} {more}"
            return hospital(f"grant create cohort --to alice {limits}")["id"]

        refused(Reason.NOT_FOUND, submit)
        unknown = hospital("grant create cohort --to alicia --expires 1h --unrestricted", error="UNKNOWN_OWNER")[
            "error"
        ]
        assert {"alice", "hospital"} <= set(unknown["expected"].split(", "))
        (job / "main.py").chmod(0o755)
        granted = grant(more="--runs 1")
        (job / "main.py").chmod(0o644)
        refused(Reason.GRANT, submit)
        (job / "main.py").chmod(0o755)
        assert [(each.id, each.state) for each in lab.grants() if each.owner == "hospital"] == [(granted, "active")]
        with lab.result(first := submit()) as result:
            assert dict(result.files) == {"mean": b"80.0"}
            assert b"Patient" not in result.log
        assert b"Patient" not in b"".join(lab.logs(first))
        assert lab.wait(second := submit(), timeout=90) == "failed"
        assert "has no runs left" in str(lab.job(second).error)
        refused(Reason.UNKNOWN_OWNER, lab.decrypt, "c.kqs", "stolen")
        refused(Reason.NOT_FOUND, lab.grant_revoke, granted)
        hospital(f"job result {first}", error="NOT_FOUND")
        # From here on, only the worker's cache has the cohort.
        shutil.rmtree(running.layout.coordinator / "artifacts" / "data" / sealed["digest"])

        (job / "main.py").write_text(ANALYSIS + '(out / "mean").write_text(records); raise SystemExit(ages[0])')
        refused(Reason.GRANT, submit)
        grant()
        with refused(Reason.JOB_FAILED, lab.result, submit()).result as result:
            assert (result.statement.outcome, result.exit_code, len(result.files)) == ("failed", 1, 0)

        (job / "main.py").write_text("import time; time.sleep(100)")
        granted, last = grant(), submit()
        eventually(lambda: lab.job(last).state == "running", "the job runs", 90)
        hospital(f"grant revoke {granted}")
        assert lab.wait(last, timeout=90) == "failed"
        assert "revoked" in str(lab.job(last).error)

    stored = b""
    for path in root.rglob("*"):
        with contextlib.suppress(OSError):
            stored += (
                b"".join(re.findall(rb'Patient Ada|laboratory.s method|\{"data":\[[^}]{1,900}\}', path.read_bytes()))
                if path.is_file()
                else b""
            )
    assert not re.search(b"Patient|method", stored)
    assert any(sealed["digest"].encode() in leaf and first.encode() in leaf for leaf in stored.split(b"}"))
    hospital("data decrypt c.kqs back")
    assert (tmp_path / "back" / "ages.csv").read_text().startswith("Patient Ada")


def test_a_job_is_packed_offline_and_a_courier_without_the_key_file_carries_it(
    running, hospital, profile, job, tmp_path
):
    root = running.layout.root
    courier = root / "courier.toml"
    courier.write_text(profile.read_text().replace("hospital.key.json", "missing.key.json"))
    inside = f"--to demo.kqpub --identity {root}/hospital.key.json"
    hospital(f"key export {running.key} --out demo.kqpub", courier)
    (job / "job.toml").write_text("private = false\n" + (job / "job.toml").read_text())  # for `job verify --folder`
    packed = hospital(f"job pack job --region {running.region} --out job.kqj {inside}", None)["job_id"]
    assert hospital(f"job verify job.kqj --owner {root}/hospital.pub.json --folder job", None)["job_id"] == packed
    hospital(f"job verify job.kqj --owner {root}/alice.pub.json", None, "SIGNATURE")
    for _ in range(2):
        assert hospital("job submit job.kqj", courier)["job_id"] == packed
    hospital(f"job fetch {packed} --out result.kqr", courier)
    (tmp_path / "state").rename(tmp_path / "kept")  # a thief has the key file and all that the courier carried
    hospital(f"job unpack job.kqj result.kqr --out never {inside}", None, "NOT_FOUND")
    kept = f"kept/keyquorum/packed/{packed}.key"
    hospital(f"job unpack job.kqj result.kqr --out moved --job-key {kept} {inside}", None)
    (tmp_path / "kept").rename(tmp_path / "state")
    hospital(f"job unpack job.kqj result.kqr --out results {inside}", None)
    hospital(f"job result {packed} --out online")
    for folder in ("results", "online"):
        assert "a secret of the owner" in (tmp_path / folder / "result.json").read_text()
    carried = (tmp_path / "result.kqr").read_bytes()
    assert b"a secret" not in carried + (tmp_path / "job.kqj").read_bytes()

    for data, error in ((carried[:-1], "MALFORMED"), (carried[:-16] + bytes(16), "DIGEST")):
        (tmp_path / "bad.kqr").write_bytes(data)
        hospital(f"job unpack job.kqj bad.kqr --out never {inside}", None, error)
    (job / "main.py").write_text("other code")
    hospital(f"job verify job.kqj --owner {root}/hospital.pub.json --folder job", None, "DIGEST")
    hospital(f"job pack job --region {running.region} --out other.kqj {inside}", None)
    hospital(f"job unpack other.kqj result.kqr --out never {inside}", None, "WRONG_JOB")
