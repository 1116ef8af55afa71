"""A gateway's keys under an import, with a custodian away, and through the end of an epoch. One "3 of 5" cluster."""

import json
import re
import shutil
from types import SimpleNamespace

import pytest

import keyquorum
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.cluster import eventually, lay_out
from tests.support.custodian import PASSPHRASE
from tests.support.processes.gateway import Gateway, allow, command, key_service
from tests.support.processes.two_owners import add_hospital

pytestmark = pytest.mark.slow

LIMIT = 2000
RESEARCH = {"classification": "research"}


def with_low_quota(folder):
    layout = lay_out(folder)
    for name, _ in layout.custodians:
        file = layout.custodian(name) / "custodian.toml"
        file.write_text(re.sub(r"(_per_hour =) \d+", rf"\1 {LIMIT}", file.read_text()))
    return layout


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    folder = tmp_path_factory.mktemp("staying-up")
    config = folder / "gateway.toml"
    config.write_text('[keys.rows]\nkey = "app"\nclassification = "research"\n')
    tokens = {"reader": allow(config, "reader", "rows"), "importer": allow(config, "importer", "rows")}
    with key_service(folder, "app", make=with_low_quota) as running:
        yield SimpleNamespace(running=running, config=config, folder=folder, **tokens)


def findings(running):
    with running.connect() as client:
        return {each.about: each for each in client.status().findings}


def test_commands_find_the_gateways_names_and_their_advice_ends_an_epoch(scene):
    def run(line, status=0):
        done = command(scene.running, *line.split())
        assert done.returncode == status, done.stderr
        return " ".join((done.stdout + done.stderr).split())

    stored, moved = scene.folder / "stored", scene.folder / "moved"
    with Gateway(scene.running, scene.config) as gateway:
        stored.write_text(gateway.data(scene.reader, "encrypt/rows", plaintext="aGk=")["ciphertext"])
    with scene.running.connect() as client:
        client.cipher("app", name="unlisted", stock=0, **RESEARCH).encrypt(b"")
    rotated = run("key rotate app")
    assert "small secrets of alice under 2 names" in rotated
    assert "data rewrap" not in rotated
    assert "kept for rows" in run("secret epochs --key app")
    assert "leaves out rows" in run("secret oldest 2 --key app")
    assert "Small secrets are left out" in run("data deregister --all --key app --epoch 1")

    labels = "--key app --name rows --classification research"
    run(f"secret rewrap {stored} {moved} {labels}")
    assert moved.read_text().startswith("vault:v2:")
    limit, release = re.findall(r"`keyquorum (secret (?:oldest|release) .*?)`", rotated)
    assert "1 more of your names" in run(limit, status=1)
    assert "EPOCH" in run(f"secret decrypt {stored} {labels}", status=1)
    assert run(f"secret decrypt {moved} {labels}") == "hi"
    released = json.loads(command(scene.running, *f"{release} --name unlisted --yes --json".split()).stdout)
    assert (released["released"], released["names"]) == ([1], ["rows", "unlisted"])


def test_a_gateway_without_its_state_encrypts_while_a_custodian_is_away(scene):
    running, away = scene.running, scene.running.cluster.custodians["jp-1"]
    with Gateway(running, scene.config):
        pass
    away.stop()
    try:
        shutil.rmtree(running.layout.root / "state")
        with Gateway(running, scene.config) as gateway:
            made = gateway.data(scene.reader, "encrypt/rows", plaintext="aGk=")["ciphertext"]
        shutil.rmtree(running.layout.root / "state")
        with running.connect() as client:
            client.cipher("app", name="rows", **RESEARCH).encrypt(b"without prepare")
            with pytest.raises(KeyquorumError, match="without jp-1, and the reserve of key slots is empty"):
                client.cipher("app", name="new", **RESEARCH).encrypt(b"")
        assert "without jp-1" in findings(running)["small secrets"].text
    finally:
        running.cluster.start([away])
    with Gateway(running, scene.config) as gateway:
        assert gateway.data(scene.reader, "decrypt/rows", ciphertext=made)["plaintext"] == "aGk="
    eventually(lambda: "small secrets" not in findings(running), "the custodian is back", 60)


def test_an_import_leaves_the_reserves_of_other_callers_and_members(scene):
    running, rows = scene.running, [{"plaintext": ""}] * 1000
    with Gateway(running, scene.config) as gateway:
        stored = gateway.data(scene.reader, "encrypt/rows", plaintext="aGk=")["ciphertext"]
        gateway.data(scene.importer, "encrypt/rows", batch_input=rows)
        refused = gateway.call(scene.importer, "encrypt/rows", batch_input=rows[:501])
        assert (refused.status_code, 3400 < int(refused.headers["Retry-After"]) <= 3600) == (429, True)
        assert gateway.data(scene.reader, "decrypt/rows", ciphertext=stored)["plaintext"] == "aGk="
        assert 'keyquorum_gateway_releases_total{caller="importer"} 1000.0' in gateway.probe("/metrics").text
    eventually(lambda: "quota of alice" in findings(running), "the custodians' next reports", 60)
    warning = findings(running)["quota of alice"]
    assert (warning.critical, f"of {LIMIT:,} releases" in warning.text) == (False, True)

    profile = add_hospital(running.layout)
    with running.connect() as team, keyquorum.connect(profile, passphrase=PASSPHRASE) as stranger:
        assert not [each for each in stranger.status().findings if "alice" in each.about]
        team.team_add("hospital", until="1h", actions=["encrypt"])
        cipher = team.cipher("app", name="rows", stock=0, **RESEARCH)
        (error, *_) = cipher.encrypt_many([b""] * 500)
        assert (error.reason, "reserved" in error.message) == (Reason.QUOTA, True)
        assert 3000 < error.retry_after <= 3600
        for power in reversed(range(9)):
            cipher.encrypt_many([b""] * 2**power)
        job = scene.folder / "job"
        job.mkdir()
        (job / "input").touch()
        with pytest.raises(KeyquorumError, match="QUOTA") as caught:
            team.submit(job, key="app", entrypoint=["true"], regions=["CH"], **RESEARCH)
        assert 3000 < caught.value.retry_after <= 3600
    profile.write_text(f'{profile.read_text()}acts_for = "alice"\n')
    with keyquorum.connect(profile, passphrase=PASSPHRASE) as member:
        made = member.cipher("app", name="rows", **RESEARCH).encrypt_many([b""] * 450)
        assert {type(each) for each in made} == {bytes}
        assert len(member.team()) == 1  # a gateway that is a delegate needs this for its callers' shares
