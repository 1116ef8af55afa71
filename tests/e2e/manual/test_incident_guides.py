"""The commands of the guides in docs/guides/incidents, on a cluster that was set up with a link."""

import json
import os
import re
import shutil

import pytest

from tests.support.boards.guides import Guide
from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LABELS, LINK, WORDS, WORKER, linked
from tests.support.boards.new_coordinator import Replacement, check_secret, encrypt_secret, run_job
from tests.support.json_members import write_job
from tests.support.processes.aging import MovedClock

__all__ = ["linked"]

pytestmark = [pytest.mark.release_check, pytest.mark.timeout(900)]

IN_FORCE = "This list is in force now"


def carry(linked, name, sender, *recipients):
    for recipient in recipients:
        shutil.copy(linked.home(sender) / name, linked.home(recipient))


def revoke(linked, line):
    """Olga runs the command, and Per signs."""
    linked.run("olga", line)
    assert linked.sign_all("per") == 1
    return linked.until("olga", "keyquorum revoke list", IN_FORCE)


def apply(linked, first="olga", second="per"):
    applying = linked.start(first, "keyquorum cluster apply --yes --wait")
    applying.hear("Waiting: the other operators")
    linked.sign_all(second)
    applying.finish()


def refusal_of_secret(linked, reason):
    return linked.until("alice", f"keyquorum secret decrypt secret.kq {LABELS}", reason)


def chip_of(linked):
    inventory = linked.json("olga", f"keyquorum bulletin show {linked.folder('ch-1')}/bulletins/inventory.json")
    return re.search(r"[0-9a-f]{128}", json.dumps(inventory))[0]


def test_a_sanctions_list_changes(linked):
    guide = Guide("incidents/sanctions-change.md", FINGERPRINT="alice", CHIP_ID=chip_of(linked))
    encrypt_secret(linked)
    home = linked.home("olga")
    shown = re.search(r"(?s)```yaml\n(.*?)```", guide.text)[1].replace("\n   ", "\n").lstrip()
    for version, text in ((1, shown), (2, shown.replace("proxy-buyer", "alice"))):
        (home / "sanctions.yaml").write_text(text)
        signing = guide("sign-list")
        linked.run(
            "olga", signing.replace("--version 2 --replaces old.json", "--version 1") if version == 1 else signing
        )
        linked.run("olga", guide("--add"))
        linked.run("per", guide("keyquorum sign"))
        assert linked.sign_all("per") == 1
        for name in CUSTODIANS:
            linked.until(name, guide("documents"), rf"sanctions-list.* {version}\b")
        (home / "sanctions.json").replace(home / "old.json")
        if version == 1:
            linked.declare(classifications={"research": {"lists": ["sanctions"]}})
            apply(linked)
            check_secret(linked)
    refusal_of_secret(linked, "POLICY")
    policy = linked.json("olga", guide("keyquorum status"), None)["custodians"][0]["policy_digest"]
    linked.run("olga", guide("ledger export"))
    assert "listed" in revoke(linked, guide('--reason "listed"'))
    assert "listed" not in revoke(linked, guide("--lift"))
    revoke(linked, guide("revoke hardware"))
    assert policy[:12] in revoke(linked, guide("revoke policy", SHA256=policy))
    assert not guide.unused()


def test_a_workers_attestation_fails(linked):
    guide = Guide("incidents/attestation-failure.md", CHIP_ID=chip_of(linked), HEX="ab" * 48)
    linked.run(COORDINATOR, f"keyquorum-coordinator worker quarantine {WORKER} --reason test --dir DIR")
    linked.until("olga", guide("keyquorum status"), "quarantine")
    linked.run("ch-1", guide("quarantine list"))
    assert WORKER in linked.run(COORDINATOR, guide("worker list"), status=1)
    linked.run("olga", guide("ledger export"))
    revoke(linked, guide('"unexplained measurement"'))
    revoke(linked, guide("revoke measurement"))
    assert "unexplained image" in linked.run("olga", guide("revoke list"))
    revoke(linked, guide("--lift"))
    # Only a renewal that fails makes a custodian's quarantine; tests/e2e/jobs/test_leases.py has one.
    assert "NOT_FOUND" in linked.run("ch-1", guide("quarantine lift"), status=1)
    linked.run(COORDINATOR, guide("worker lift"))
    linked.serve(WORKER)
    run_job(linked, "after")
    assert "quarantine" not in linked.run("olga", guide("keyquorum status"), None)
    assert not guide.unused()


def test_a_key_may_be_known_to_others(linked):
    guide = Guide("incidents/key-suspicion.md", KEY="demo", ID="is-1", VERSION=1, FILE="own.kqd", NAME="alice")
    (linked.home("alice") / "own").write_text("hunter2")
    linked.run("alice", f"keyquorum data encrypt own own.kqd {LABELS}")
    assert "active" in linked.run("olga", guide("key show"))
    linked.run("olga", guide("key repair"), None)
    linked.run("is-1", guide("keyquorum-custodian rekey"))
    carry(linked, "card.json", "is-1", "olga")
    assert "More operators must sign" in linked.run("olga", guide("rekey card.json"), typed="y\n", terminal=True)
    linked.run("olga", guide("--add"))
    linked.run("per", guide("keyquorum sign"))
    assert linked.sign_all("per") == 1
    linked.until("olga", "keyquorum sign --all", r"roster, version 2: complete.*\n  It is in force")
    assert "demo: epoch 2" in linked.run("olga", guide("rekey card.json"), typed="y\n", terminal=True)
    linked.run("alice", guide("data rewrap"))
    linked.run("olga", guide("key destroy") + " --yes")
    assert linked.sign_all("per") == 1
    for name in CUSTODIANS:
        linked.until(name, "keyquorum-custodian approve --dir DIR", "destroy")
        linked.approve_all(name)
    linked.until("olga", guide("key show"), "destroyed")
    revoke(linked, guide("revoke roster"))
    linked.run("alice", "keyquorum data decrypt own.kqd again")
    assert (linked.home("alice") / "again").read_text() == "hunter2"
    assert "The signed documents match" in linked.run("olga", "keyquorum cluster plan")

    linked.serve(WORKER)
    guide.values["JOB"] = run_job(linked, "suspect")
    linked.run("olga", guide("ledger prove"))
    proofs = "".join(file.read_text() for file in (linked.home("olga") / "proofs").iterdir())
    assert proofs
    revoke(linked, guide("revoke job"))
    revoke(linked, guide("revoke worker", SHA256="ab" * 32) + " --unknown")
    revoke(linked, guide("revoke owner"))
    linked.run(COORDINATOR, guide("issue-cert"))
    assert "REVOKED" in linked.run("alice", "keyquorum data decrypt own.kqd refused", status=1)
    assert re.search(r"epoch +3", linked.run("olga", guide("key rotate")))
    assert not guide.unused()


def test_the_coordinator_is_compromised(linked):
    guide = Guide("incidents/coordinator-compromise.md", JOB="b" * 26, VERSION=1)
    encrypt_secret(linked)
    revoke(linked, f"keyquorum revoke job {'a' * 26} --reason earlier --unknown")
    linked.run("olga", guide("audit watch") + " --once")
    linked.run("olga", guide("ledger export"))
    linked.run("ch-1", guide("keyquorum-custodian ledger alarms --dir DIR"))
    linked.run("ch-1", guide("--json"))
    linked.stop(COORDINATOR)
    shutil.copy(linked.folder("ch-1") / "bulletins/revocations.json", linked.home("olga") / "revocations-1.json")
    linked.run("olga", guide("--offline"))
    carry(linked, "revocations-2.json", "olga", "per")
    linked.run("per", guide("--operator-key"), typed="y\n", terminal=True)
    carry(linked, "revocations-2.json", "per", "olga", *CUSTODIANS)
    for name in CUSTODIANS:
        linked.run(name, guide("install"))
        assert re.search(r"revocations.* 2\b", linked.run(name, guide("keyquorum-custodian status")))
    Replacement(linked).complete()
    linked.run("olga", guide("revoke send"))
    linked.run("per", guide("keyquorum sign"))
    revoke(linked, guide("revoke roster"))
    listed = linked.run("olga", guide("revoke list"))
    assert all(reason in listed for reason in ("earlier", "unknown origin", "compromised", IN_FORCE))
    linked.until("olga", guide("keyquorum status"), "everything can be released")
    check_secret(linked)
    assert not guide.unused()


def test_operators_lost_their_keys(linked, tmp_path):
    """Olga's key is lost, and Per alone is below the threshold."""
    pers_key = str(linked.folder("per") / "per.key.json")
    guide = Guide("incidents/operators-lost.md", KEY=pers_key)
    encrypt_secret(linked)
    home = linked.home("eva")
    shutil.move(linked.home("olga") / "cluster.yaml", home)
    shutil.rmtree(linked.home("olga"))
    for name in ("roster.json", "operators.json"):
        shutil.copy(linked.folder("ch-1") / name, home)
    linked.run("eva", guide("identity create"))
    linked.run("eva", guide("roster change"))
    roster = home / "new.json"
    linked.run("per", guide("sign FILE --operator-key", FILE=roster), typed="y\n", terminal=True)
    for name in CUSTODIANS:
        linked.run(name, guide("announce").replace("new.json", str(roster)), typed="y\n", terminal=True)
    (home / "next").mkdir()
    at_custodians = {file.name: file for file in (linked.folder("ch-1") / "bulletins").glob("*.json")}
    bulletins = {**at_custodians, "coordinator-policy.json": linked.folder(COORDINATOR) / "bulletins/policy.json"}
    for name, file in bulletins.items():
        shutil.copy(file, home / name)
        linked.run("eva", guide("bulletin show").replace("inventory.json", name))
        linked.run("eva", guide("bulletin renew").replace("inventory.json", name))
        linked.run("eva", guide("bulletin renew").replace("inventory.json", name).replace("eva.key.json", pers_key))
    other = guide("bulletin renew").replace("next/inventory.json", "next/members.json")
    assert "is not this renewal" in linked.run("eva", other, status=1)

    linked.stop(COORDINATOR, *CUSTODIANS)
    clock = MovedClock(tmp_path / "clock")
    clock.move(8 * 86400)
    path = os.pathsep.join(filter(None, (clock.environment["PYTHONPATH"], os.environ.get("PYTHONPATH"))))
    linked.environment = clock.environment | {"PYTHONPATH": path}
    linked.serve(*CUSTODIANS, COORDINATOR)
    for name in CUSTODIANS:
        carry(linked, "new.json", "eva", name)
        linked.until(name, guide("operators sign"))
    roster.unlink()
    copies = " ".join(str(linked.home(name) / "new.json") for name in CUSTODIANS)
    linked.run("eva", guide("roster merge", COPIES=copies, FILE=roster))
    assert linked.json("ch-1", guide("operators show").removesuffix(" --json"))["signed_at"]
    linked.stop(COORDINATOR, *CUSTODIANS)
    for name in CUSTODIANS:
        for file in (roster, *(home / "next" / each for each in at_custodians)):
            linked.run(name, guide("keyquorum-custodian install", FILE=file), typed="y\n", terminal=True)
    linked.run("eva", guide("--operators-out"))
    for node in (COORDINATOR, WORKER):
        for name in ("roster.json", "operators.json"):
            shutil.copy(home / "next" / name, linked.folder(node))
    linked.run(COORDINATOR, guide("keyquorum-coordinator install", FILE=home / "next/coordinator-policy.json"))
    carry(linked, "new.json", "eva", "alice", "per")
    for person in ("alice", "per"):
        linked.run(person, guide("keyquorum roster follow new.json"))
    linked.serve(*CUSTODIANS, COORDINATOR)
    check_secret(linked)

    (home / ".config/keyquorum").mkdir(parents=True)
    shutil.move(home / "eva.key.json", linked.folder("eva"))
    link = re.search(LINK, linked.run(COORDINATOR, guide("keyquorum-coordinator link")))[0]
    words = re.search(WORDS, linked.run("eva", guide("keyquorum join", LINK=link)))[1]
    for name in bulletins:
        linked.run("eva", guide("--add", FILE=f"next/{name}"))
    declared = json.loads((home / "cluster.yaml").read_text())
    (home / "cluster.yaml").write_text(json.dumps(declared | {"operators": {"eva": words, "per": None}}))
    applying = linked.start("eva", guide("cluster apply"), typed="y\n", terminal=True)
    applying.hear("Waiting: the other operators")
    linked.run("per", guide("keyquorum sign"))
    linked.sign_all("per")
    applying.finish()
    linked.until("eva", guide("keyquorum status"), r"(?s)everything can be released.*\nroster 2,")

    present_words = linked.json("eva", "keyquorum sign")["own_words"]
    newcomer = linked.start("bob", f"keyquorum join {link} --name bob --words '{present_words}'")
    declared |= {"operators": {"eva": None, "per": None}, "owners": {"alice": None, "bob": newcomer.hear(WORDS)}}
    (home / "cluster.yaml").write_text(json.dumps(declared))
    apply(linked, "eva")
    newcomer.finish()
    linked.serve(WORKER)
    write_job(linked.home("bob") / "job")
    linked.run("bob", "keyquorum job submit job --key demo --region eu --wait --out result")
    assert not guide.unused()
