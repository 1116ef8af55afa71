"""The verifier in JavaScript, with the vectors and with the files of a real cluster."""

import json
import shutil
import subprocess

import pytest

from keyquorum_coordinator.ledger.committed_rosters import QUESTION
from keyquorum_core.changes.statement import Question
from keyquorum_local.cluster import Cluster
from keyquorum_protos.v1.coordinator_pb2 import Outcome
from scripts.vectors.owners.make_result_vectors import MAGIC, sections
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.machines import lan
from tests.support.outside.programs import PATIENCE, environment, program, until
from tests.support.outside.verifier import ROOT, verifier
from tests.support.processes.scheduling import other_worker
from tests.support.scenes.changes import signed_statements
from tests.support.scenes.ledger_world import TestLog, World
from tests.support.scenes.promises import open_committee

__all__ = ["verifier"]

TRUST = "--roster", "local/roster.json", "--operators", "local/operators.json"


def run(folder, name, *arguments, **variables):
    command = [program(name), *map(str, arguments)]
    options = {"capture_output": True, "text": True, "timeout": PATIENCE, "check": False}
    return subprocess.run(command, cwd=folder, env=environment(folder, **variables), **options)


@pytest.fixture(scope="module")
def exported(verifier, tmp_path_factory):
    """A folder with what the commands export from a cluster, which has stopped since. Returns it and a job's id."""
    folder = tmp_path_factory.mktemp("audit")
    layout = lay_out(folder / "local")
    owner = {"KEYQUORUM_PROFILE": str(layout.profile), "KEYQUORUM_PASSPHRASE": layout.owner_passphrase.read_text()}

    def command(line):
        done = run(folder, *line.split(), **owner)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    (folder / "job").mkdir()
    (folder / "job" / "main.py").write_text("open('answer', 'w').write('42')")
    (folder / "job" / "job.toml").write_text('entrypoint = ["python", "main.py"]\n[data]\ncode = "/data/code"\n')
    with Cluster(layout, spawn=forked.Popen) as cluster:
        with Running(layout, cluster).connect() as client:
            client.key_create(KEY)
        command("keyquorum ledger verify --save earlier")
        command(f"keyquorum data encrypt job/main.py code.kqs --key {KEY} --classification research --name code")
        command("keyquorum data push code.kqs")
        job = command(f"keyquorum job submit job --key {KEY} --classification research --region eu")
        command(f"keyquorum job fetch {job} --out result.kqr")
        if not lan.lacking():
            (folder / "job" / "job.toml").write_text('entrypoint = ["python", "main.py"]\nnodes = 2\n')
            with other_worker(Running(layout, cluster), tmp_path_factory.mktemp("second")):
                ranks = command(f"keyquorum job submit job --key {KEY} --classification research --region eu")
                command(f"keyquorum job fetch {ranks} --out ranks.kqr")
            (folder / "ranks.id").write_text(ranks)
        command(f"keyquorum key rotate {KEY}")
        command(f"keyquorum revoke job {job} --reason done")
        command(f"keyquorum ledger prove {job} --out proofs")

        def copy_has_the_revocation():
            command("keyquorum ledger export copy")
            return any(b'"revocations"' in each.read_bytes() for each in folder.glob("copy/tile/entries/*/*"))

        until(copy_has_the_revocation, "a cosigned checkpoint with the revocation")
        command("keyquorum-coordinator ledger contents --dir local/coordinator --out contents")
    return folder, job


@pytest.fixture
def audit(verifier, exported, tmp_path):
    """Runs the verifier on a copy of the files in ``tmp_path``. Returns its JSON, or its first line of errors."""
    shutil.copytree(exported[0], tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("custodians", "control"))

    def verify(*arguments, status=0):
        done = run(tmp_path, "node", verifier / "src" / "command.js", *TRUST, *arguments, "--json")
        assert done.returncode == status, done.stderr
        return done.stderr.splitlines()[0] if status else json.loads(done.stdout)

    return verify


def flip_last_bit(path):
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def test_it_passes_the_vectors(verifier):
    done = run(verifier, "node", "--test", "--test-reporter=tap", *sorted(verifier.glob("test/*.test.js")))
    assert done.returncode == 0, done.stdout[done.stdout.find("not ok") :][:3000]
    assert done.stdout.count("\nok ") - done.stdout.count("# SKIP") > 650


def test_the_lock_file_names_no_registry():
    packages = json.loads((ROOT / "verifier" / "package-lock.json").read_text())["packages"]
    assert all("integrity" in each and "resolved" not in each for name, each in packages.items() if name)


def test_it_verifies_the_ledger_and_refuses_a_changed_copy(audit, tmp_path):
    found = audit("ledger", "copy", "--since", "earlier")
    assert found["checkpoint"]["size"] == sum(found["types"].values())
    assert {"job.submitted", "release.intent", "ceremony", "change"} < set(found["types"])
    later = found["checkpoint"]["quorumTime"] + 100
    assert "STALE" in audit("ledger", "copy", "--at", later, "--max-age", 10, status=1)
    for tile in tmp_path.glob("copy/tile/0/*/*"):
        flip_last_bit(tile)
    assert "LEDGER_PROOF" in audit("ledger", "copy", status=1)


def test_a_roster_needs_a_quorum_that_states_its_decision(verifier, tmp_path):
    with open_committee(tmp_path, 3) as (c, _):
        true, other = (signed_statements(c, each) for each in (QUESTION, Question("0" * 32)))
    served, (first, second, _) = TestLog(World(), c.ledger._leaves), c.ids
    served.files |= {"checkpoint": c.ledger.cosigned().encode(), f"decided/{first}": true[first]}
    copy = served.write(tmp_path / "copy")
    trust = "--roster", "roster.json", "--operators", "operators.json", "--at", int(c.clock()) + 60
    now = int(c.clock())
    cases = (true[second], now, True), (true[first], now, False), (other[second], now, False)
    for statement, cosigned_at, is_committed in (*cases, (true[second], now - 2 * 86400, False)):
        signed = c.ledger.cosigned(by=set(c.ids) - {second}, at=now)
        lines = c.ledger.witnesses[second].cosign(signed.checkpoint, cosigned_at)
        (copy / "checkpoint").write_bytes(signed.with_signatures(*lines).encode())
        (copy / "decided" / second).write_bytes(statement)
        done = run(c.folder, "node", verifier / "src" / "command.js", *trust, "ledger", copy, "--json")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["checkpoint"]["decided"] == is_committed


def test_it_notices_a_rollback(audit, tmp_path):
    (tmp_path / "copy" / "checkpoint").rename(tmp_path / "newest")
    (tmp_path / "earlier").rename(tmp_path / "copy" / "checkpoint")
    assert "LEDGER_ROLLBACK" in audit("ledger", "copy", "--since", "newest", status=1)


def test_it_follows_the_changes_and_needs_every_content(audit, tmp_path):
    changes = audit("changes", "copy", "contents")["changes"]
    assert [each for each in changes if not each["valid"]] == []
    assert {"roster", "policy", "epoch", "data-set", "revocations"} < {each["kind"] for each in changes}
    assert [each["means"] for each in changes if each["kind"] == "key"] == ["1-1", "1-2"]
    content = max(tmp_path.glob("contents/*"), key=lambda path: path.stat().st_size)
    assert content.stat().st_mode & 0o077 == 0
    flip_last_bit(content)
    assert "DIGEST" in audit("changes", "copy", "contents", status=1)
    content.unlink()
    assert content.name in audit("changes", "copy", "contents", status=2)


def test_it_verifies_a_result_and_its_proof_files(audit, exported, tmp_path):
    job = exported[1]
    found = audit("result", job, "result.kqr")
    assert (found["owner"], found["outcome"], found["development"]) == ("alice", "completed", True)
    proof = audit("proof", f"proofs/{job}-{found['releases'][0]['leaf']}.tlog-proof")
    assert proof["leaf"]["evidence_sha256"] == found["releases"][0]["evidenceSha256"]
    assert "WRONG_JOB" in audit("result", "a" * 26, "result.kqr", status=1)
    flip_last_bit(tmp_path / "result.kqr")
    assert "DIGEST" in audit("result", job, "result.kqr", status=1)


def test_it_trusts_only_the_given_operators(audit, tmp_path):
    stranger = json.loads((ROOT / "docs/spec/vectors/signatures.json").read_text())["identities"]["mallory"]["public"]
    (tmp_path / "local" / "operators.json").write_text(json.dumps({"threshold": 1, "operators": {"ops": stranger}}))
    assert "SIGNATURE_MISSING" in audit("ledger", "copy", status=1)


def test_it_verifies_the_release_to_every_rank(audit, tmp_path):
    lan.require()
    job, file = (tmp_path / "ranks.id").read_text(), tmp_path / "ranks.kqr"
    assert len({each["evidenceSha256"] for each in audit("result", job, file)["releases"]}) == 2
    proofs, *artifacts = sections(file.read_bytes())

    def refusal_with(change, status=1):
        outcome = Outcome.FromString(proofs)
        change(outcome)
        parts = (outcome.SerializeToString(), *artifacts)
        file.write_bytes(MAGIC + b"".join(len(part).to_bytes(8, "big") + part for part in parts))
        return audit("result", job, file, status=status)

    # The proofs of 64 machines with eight GPUs each are this large. Only rank 0's statement is read.
    assert refusal_with(lambda outcome: setattr(outcome.ranks[0], "statement", bytes(20 << 20)), 0)["jobId"] == job

    assert "one release for each machine" in refusal_with(lambda outcome: outcome.ranks.pop())
    assert "one attempt" in refusal_with(lambda outcome: outcome.ranks[0].ParseFromString(proofs))
    assert "NO_QUORUM" in refusal_with(lambda outcome: outcome.ranks[0].ClearField("receipts"))
