"""Follows docs/guides/incidents/no-cluster.md, after a cluster that was set up with a link has stopped for good."""

import base64
import json
import re
import shutil

import pytest

from keyquorum.addons.gateway.transit_bodies import ciphertext_members
from keyquorum.secrets.age.recipient import RecipientFile
from keyquorum.secrets.age.stanza import Stanza
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.encoding.transcript import transcript
from tests.support.boards.guides import Guide
from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LABELS, PASSPHRASE, WORKER, linked
from tests.support.restores.age_files import FILE_KEY, age_file

__all__ = ["linked"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

LONG_TEXT = b"0123456789abcdef" * 5000
MAIN = "import os\nprint('computed')\nopen(os.environ['KEYQUORUM_OUTPUT'] + '/answer.txt', 'w').write('42')\n"


def make_data(linked, home):
    """Returns the ids of a job and of a packed job, and a derived key."""
    labels = {"classification": "research"}
    (home / "scans").mkdir()
    (home / "scans/one").write_bytes(LONG_TEXT)
    (home / "job").mkdir()
    (home / "job/main.py").write_text(MAIN)
    (home / "job/job.toml").write_text(
        'entrypoint = ["python", "main.py"]\nclassification = "research"\nregions = ["eu"]\n'
    )
    linked.serve(WORKER)
    with linked.connect("alice") as client:
        (home / "demo.kqpub").write_bytes(client.key_export("demo").encoded)
        seal = "keyquorum seal scans --to demo.kqpub --out scans.kqs --name scans --classification research"
        linked.run("alice", seal)
        packed = linked.json("alice", "keyquorum job pack job --to demo.kqpub --out job.kqj")["job_id"]
        linked.run("alice", "keyquorum job submit job.kqj")
        job = client.submit(home / "job", key="demo").id
        client.encrypt("demo", b"cohort", home / "cohort.kqs", name="cohort", **labels)
        client.encrypt("demo", b"notes", home / "notes.kqd", data_key=True, **labels)
        for name in ("removed", "changed"):
            client.encrypt("demo", name.encode(), home / f"{name}.kqs", name=name, **labels)
        for name in ("cohort", "scans", "removed", "changed"):
            client.data_push(home / f"{name}.kqs")
        client.data_remove("removed")
        cipher = client.cipher("demo", **labels)
        bound = transcript("keyquorum/v1/gateway-context", b"tenant", b"")
        lines = [ciphertext_members(cipher.encrypt(text, bound))["ciphertext"] for text in (b"one", b"two")]
        (home / "rows.txt").write_text("\n".join(lines) + "\n")
        recipient = RecipientFile.parse(client.age_recipient("demo", **labels).encoded)
        stanza = Stanza.of(FILE_KEY, recipient, SealingKey.open(recipient.sealing_key))
        (home / "long.age").write_bytes(age_file(stanza, LONG_TEXT))
        (home / "cut.age").write_bytes(age_file(stanza, LONG_TEXT)[:-14480])
        derived = client.derive_key("tokenize", "people", key="demo", **labels)
        for finished in (job, packed):
            client.result(finished).close()
    return job, packed, derived


def damage_store(home):
    """Changes the last byte of the data set ``changed``, and adds a cut record. Returns that record's path."""
    file = (home / "changed.kqs").read_bytes()
    (block,) = (path for path in home.glob("store/data/*/0/*") if path.read_bytes() in file)
    content = block.read_bytes()
    block.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    record = next(home.glob("store/records/*/*.data-set.*"))
    cut = record.with_suffix("." + "0" * 64)
    cut.write_bytes(record.read_bytes()[:-10])
    return cut.relative_to(home / "store").as_posix()


def test_every_kind_of_data_opens_after_the_cluster_is_gone(linked):
    guide = Guide("incidents/no-cluster.md")
    home = linked.home("alice")
    job, packed, derived = make_data(linked, home)
    linked.environment["KEYQUORUM_RECIPIENT_PASSPHRASE"] = PASSPHRASE
    admins = CUSTODIANS[:2]
    for name in admins:
        linked.run(name, "keyquorum-custodian backup keygen vault")
        linked.run(name, f"keyquorum-custodian backup --dir DIR --to vault.pub --out {name}.backup")
    linked.stop(WORKER, COORDINATOR, *CUSTODIANS)
    shutil.copytree(linked.folder(COORDINATOR) / "artifacts", home / "store")
    cut_record = damage_store(home)
    shutil.copy(linked.folder("alice") / "alice.key.json", home)
    for party in ("alice", COORDINATOR, *CUSTODIANS):
        shutil.rmtree(linked.folder(party))

    check = derived.key_check.hex()
    more = f"long.age cut.age rows.txt {LABELS} --context tenant --derived demo:1:tokenize:people:{check}"
    ask = guide("keyquorum recover cohort.kqs notes.kqd --store store --identity alice.key.json --dir rescue")
    digest = re.search(r"digest +(.*)", linked.run("alice", f"{ask} {more}"))[1]
    for name in admins:
        shutil.copy(home / "rescue/request.kqr", linked.home(name))
        said = linked.run(name, f"{guide('backup answer').replace('ch-1', name)} --digest '{digest}'")
        assert "WARNING" not in said
        assert "refuses" not in said
        shutil.copy(linked.home(name) / f"{name}.kqr", home)
    outcome = linked.json("alice", f"{guide('--answer')} {more}", 1)

    reasons = {name: error["reason"] for name, error in outcome["failed"].items()}
    assert reasons == {"cut": "ARTIFACT", "data/changed": "ARTIFACT"}
    assert outcome["left_out"] == [cut_record]
    opened = home / "rescue/opened"
    files = {path.relative_to(opened).as_posix(): path.read_bytes() for path in opened.rglob("*") if path.is_file()}
    key = json.loads(files.pop("keys/demo.1.tokenize.people.json"))
    assert key["purpose_keys"]["tokenize"] == derived.purpose_key("tokenize").hex()
    assert files == {
        "cohort": b"cohort",
        "notes": b"notes",
        "long": LONG_TEXT,
        "rows.txt": b"%s\n%s\n" % (base64.b64encode(b"one"), base64.b64encode(b"two")),
        "data/cohort": b"cohort",
        "data/scans/one": LONG_TEXT,
        **{f"jobs/{name}/answer.txt": b"42" for name in (job, packed)},
        **{f"jobs/{name}/job.log": b"computed\n" for name in (job, packed)},
    }
    assert not guide.unused()

    some = "keyquorum recover --store store --identity alice.key.json --dir some --only data/cohort --only 'jobs/*'"
    asked = linked.json("alice", some)
    assert sorted(asked["asked"]) == sorted(["data/cohort", f"jobs/{job}", f"jobs/{packed}"])
    for name in admins:
        shutil.copy(home / "some/request.kqr", linked.home(name))
        (linked.home(name) / f"{name}.kqr").unlink()
        linked.run(name, f"{guide('backup answer').replace('ch-1', name)} --digest {asked['digest']}")
        shutil.copy(linked.home(name) / f"{name}.kqr", home)
    said = linked.run("alice", f"{some} --answer {admins[0]}.kqr --answer {admins[1]}.kqr", 1)
    assert "Keep the store: 1 of its records could not be read" in said
    assert "Everything is decrypted" not in said
