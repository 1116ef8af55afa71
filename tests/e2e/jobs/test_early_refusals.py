"""Mistakes are refused early on a running cluster, and an audit lists what reached its worker."""

# mypy: ignore-errors

import io
import json
from contextlib import redirect_stdout

import pytest

import keyquorum
from keyquorum import cli
from keyquorum_core.attestation.inventory import Inventory
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.cluster import deciding, eventually, operator_of

pytestmark = pytest.mark.slow


def run(running, *arguments):
    words = [*map(str, arguments), "--profile", str(running.layout.profile), "--json"]
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as out:
        patch.setenv("KEYQUORUM_PASSPHRASE", running.layout.owner_passphrase.read_text())
        status = cli.run(words)
    return status, json.loads(out.getvalue())


def sealed(running, client, folder, classification):
    source, out = folder / f"{classification}.csv", folder / f"{classification}.kqs"
    source.write_text("a,b\n")
    keyquorum.seal(
        source,
        out,
        to=client.key_export(running.key),
        identity=running.layout.root / "alice.key.json",
        passphrase=running.layout.owner_passphrase.read_text(),
        name=f"early-{classification}",
        classification=classification,
    )
    return out


def extend(job, before="", after=""):
    (job / "job.toml").write_text(before + (job / "job.toml").read_text() + after)


def test_seal_and_push_refuse_an_unknown_classification(running, tmp_path):
    with running.connect() as client:
        (tmp_path / "key.kqpub").write_bytes(client.key_export(running.key).encoded)
        with pytest.raises(RefusedError) as caught:
            client.data_push(sealed(running, client, tmp_path, "reserch"))
        assert (caught.value.reason, caught.value.expected) == (Reason.POLICY, "internal, public, research")
        assert "early-reserch" not in [each.name for each in client.data_sets()]
    seal = "seal", tmp_path / "reserch.csv", "--to", tmp_path / "key.kqpub", "--out", tmp_path / "out", "--name", "x"
    status, said = run(running, *seal, "--classification", "reserch")
    assert (status, said["error"]["expected"]) == (1, "internal, public, research")
    assert not (tmp_path / "out").exists()
    assert run(running, *seal, "--classification", "research")[0] == 0


def test_a_job_is_refused_with_the_control_to_change_while_a_custodian_is_down(running, job, tmp_path):
    down, settings = running.cluster.custodians["ch-1"], (job / "job.toml").read_text()

    def refusal(before="", after=""):
        (job / "job.toml").write_text(before + settings + after)
        with pytest.raises(RefusedError) as caught:
            client.submit(job, key=running.key, regions=[running.region])
        return caught.value

    with running.connect() as client:
        client.data_push(sealed(running, client, tmp_path, "internal"))
        down.stop()
        try:
            assert (
                "`data_sets: true` for classification internal"
                in refusal(after='[data]\nearly-internal = "/d"\n').next_step
            )
            assert refusal(before='worker_images = ["other"]\n').expected == "development platform"
            error = refusal(after='[egress]\nallow = ["api.example.com:443"]\n')
            assert error.reason is Reason.POLICY
            assert "add api.example.com:443 to the control `egress`" in error.next_step
            ended = client.job(error.details["job"])
            assert (ended.state, ended.error.reason) == ("failed", Reason.POLICY)
        finally:
            running.cluster.start([down])


def test_a_service_is_refused_with_its_own_control(running, tmp_path):
    (tmp_path / "service.toml").write_text(
        f'name = "early"\nshared = true\nclassification = "research"\nregions = ["{running.region}"]\n'
        '[[machines]]\nsev-snp.image = "development platform"\n'
    )
    forbid = '@id("own.no-services") forbid (principal, action == Action::"egress", resource);\n'
    with running.connect() as client, deciding(running, operator_of(running), forbid, *running.cluster.custodians):
        with pytest.raises(RefusedError, match="no-services"):
            client.service_create(tmp_path, key=running.key, until="1d")
        assert "early" not in [each.name for each in client.services()]


def test_an_audit_lists_the_job_and_the_data_that_reached_a_machine(running, job, tmp_path):
    inventory = running.layout.custodian("ch-1") / "bulletins" / "inventory.json"
    (machine,) = set(Inventory.read(peek_bulletin(inventory.read_bytes())).machines.values())
    with running.connect() as client:
        digest = client.data_push(sealed(running, client, tmp_path, "research")).digest
        extend(job, 'worker_images = ["development platform"]\n', '[data]\nearly-research = "/d"\n')
        submitted = client.submit(job, key=running.key, regions=[running.region])
        client.result(submitted.id, timeout=120).close()

    def listed():
        status, said = run(running, "audit", "exposure", machine.name, "--from", "1h", "--inventory", inventory)
        found = [(each["certain"], each["data_sets"]) for each in said["jobs"] if each["id"] == submitted.id]
        return (status, found) == (0, [(True, [digest])])

    eventually(listed, "the audit lists the job", 60)
    _, said = run(running, "audit", "exposure", "tdx:" + "ab" * 16)
    assert submitted.id not in [each["id"] for each in said["jobs"]]
