"""The plugin for age, with the real age and SOPS."""

import json
import subprocess
import sys
import time
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum.secrets.age.recipient import RecipientFile
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.outside.programs import PATH, PATIENCE, environment, program

PROJECT = tomllib.loads((Path(__file__).parents[2] / "client" / "pyproject.toml").read_text())["project"]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    layout = lay_out(tmp_path_factory.mktemp("age") / "local")
    with Cluster(layout, spawn=forked.Popen) as cluster:
        found = Running(layout, cluster)
        with found.connect() as client:
            client.key_create(KEY)
        yield found


@pytest.fixture
def shell(running, tmp_path):
    """Runs a program in a new home. Without ``owner``, it knows no profile and no passphrase."""
    module, _, function = PROJECT["scripts"]["age-plugin-keyquorum"].partition(":")
    plugin = tmp_path / "bin" / "age-plugin-keyquorum"
    plugin.parent.mkdir()
    plugin.write_text(f"#!{sys.executable}\nfrom {module} import {function}\n{function}()\n")
    plugin.chmod(0o700)

    def run(name, *arguments, given=b"", owner=False, fails=False, **more):
        variables = environment(tmp_path, SOPS_DISABLE_VERSION_CHECK="true", **more) | {
            "PATH": f"{plugin.parent}:{PATH}"
        }
        if owner:
            variables["KEYQUORUM_PASSPHRASE"] = running.layout.owner_passphrase.read_text()
        command = [program(name), *map(str, arguments)]
        done = subprocess.run(
            command, input=given, cwd=tmp_path, env=variables, capture_output=True, timeout=PATIENCE, check=False,
            start_new_session=True,
        )  # fmt: skip
        assert bool(done.returncode) == fails, done.stderr.decode()
        return done.stderr.decode() if fails else done.stdout

    (tmp_path / "identity.txt").write_bytes(run("keyquorum", "age", "identity", "--profile", running.layout.profile))
    return run


def recipient_of(running, shell, *more):
    options = "--key", KEY, "--classification", "research", "--profile", running.layout.profile
    return shell("keyquorum", "age", "recipient", *options, *more, owner=True).decode().strip()


def test_age_encrypts_without_a_cluster_and_decrypts_after_a_rotation(running, shell, tmp_path):
    (tmp_path / "recipients.txt").write_text(recipient_of(running, shell))
    running.cluster.coordinator.stop()
    try:
        made = shell("age", "-R", "recipients.txt", given=b"notes")
    finally:
        running.cluster.start([running.cluster.coordinator])
    with running.connect() as client:
        epoch = client.key_rotate(KEY).epoch - 1
        assert [each.files > 0 for each in client.key_dependents(KEY) if each.epoch == epoch] == [True]
    assert shell("age", "-d", "-i", "identity.txt", given=made, owner=True) == b"notes"
    assert "PASSPHRASE" in shell("age", "-d", "-i", "identity.txt", given=made, fails=True)
    late = shell("age", "-R", "recipients.txt", given=b"to a retired epoch")
    assert shell("age", "-d", "-i", "identity.txt", given=late, owner=True) == b"to a retired epoch"

    at = made.index(b"\n---") - 200  # in the last part
    changed = made[:at] + made[at : at + 20].swapcase() + made[at + 20 :]
    assert "UNSEAL" in shell("age", "-d", "-i", "identity.txt", given=changed, owner=True, fails=True)


def test_files_of_age_open_from_backups(running, shell, tmp_path):
    recipient = recipient_of(running, shell)
    plaintexts = {"empty": b"", "one-chunk": bytes(64 << 10), "armored": b"notes" * 30000}
    for name, plaintext in plaintexts.items():
        options = ["--armor"] * (name == "armored")
        (tmp_path / f"{name}.age").write_bytes(shell("age", "-r", recipient, *options, given=plaintext))
    files = [f"{name}.age" for name in plaintexts]
    recover = "keyquorum", "recover", *files, "--dir", "rescue", "--profile", running.layout.profile
    digest = json.loads(shell(*recover, "--json", owner=True))["digest"]

    def admin(*arguments):
        shell("keyquorum-custodian", "backup", *arguments, KEYQUORUM_RECIPIENT_PASSPHRASE="vault")

    admin("keygen", "vault")
    for name, _ in running.layout.custodians:
        admin("--dir", running.layout.custodian(name), "--to", "vault.pub", "--out", name)
        options = "--recipient-key", "vault", "--digest", digest, "--out", f"{name}.kqr"
        admin("answer", name, "rescue/request.kqr", *options)
        recover += "--answer", f"{name}.kqr"
    shell(*recover, owner=True)
    assert {path.name: path.read_bytes() for path in (tmp_path / "rescue/opened").iterdir()} == plaintexts


def test_sops(running, shell, tmp_path):
    recipient = recipient_of(running, shell, "--dir", "shared", "--expires", "90d")
    (tmp_path / "values.json").write_text('{"password": "hunter2"}')
    made = shell("sops", "encrypt", "--age", recipient, "values.json", KEYQUORUM_RECIPIENTS=str(tmp_path / "shared"))
    (tmp_path / "values.enc.json").write_bytes(made)
    assert b"hunter2" not in made
    opened = shell("sops", "decrypt", "values.enc.json", owner=True, SOPS_AGE_KEY_FILE="identity.txt")
    assert json.loads(opened) == {"password": "hunter2"}


def test_recipients_that_must_not_encrypt(running, shell, tmp_path):
    with running.connect() as client:
        made = client.age_recipient(KEY, classification="research")
    assert "NOT_FOUND" in shell("age", "-r", made.text, fails=True)
    file = made.save(tmp_path / ".config" / "keyquorum" / "recipients")

    shell("age-keygen", "-o", "classical.txt")
    shell("age-keygen", "-pq", "-o", "hybrid.txt")
    classical, hybrid = (shell("age-keygen", "-y", each).decode().strip() for each in ("classical.txt", "hybrid.txt"))
    assert "incompatible" in shell("age", "-r", made.text, "-r", classical, fails=True)
    both = shell("age", "-r", made.text, "-r", hybrid, given=b"notes")
    assert shell("age", "-d", "-i", "hybrid.txt", given=both) == b"notes"
    foreign = shell("age", "-r", hybrid)
    assert "no identity matched" in shell("age", "-d", "-i", "identity.txt", given=foreign, owner=True, fails=True)

    ended = replace(made, encoded=replace(RecipientFile.parse(made.encoded), not_after=int(time.time())).payload())
    ended.save(file.parent)
    assert "EXPIRED" in shell("age", "-r", ended.text, fails=True)
    file.write_bytes(ended.encoded)
    assert "DIGEST" in shell("age", "-r", made.text, fails=True)
