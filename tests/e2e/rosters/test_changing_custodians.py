"""Changing the custodians is one task: one `apply`, one approval of each admin, and one command of each owner."""

import re
import shutil

import pytest

from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LABELS, LINK, WORDS, linked

__all__ = ["linked"]
pytestmark = pytest.mark.slow

SERVICE = """name = "{name}"
entrypoint = ["python", "server.py"]
classification = "research"
regions = ["eu"]
[[machines]]
sev-snp.image = "development platform"
"""
DESTROY = "keyquorum key destroy demo --epoch {epoch} --inbox --yes"


def join(linked, name, port, more=""):
    """Starts a new custodian, and returns its fingerprint phrase."""
    link = re.search(LINK, linked.run(COORDINATOR, "keyquorum-coordinator link --dir DIR"))[0]
    phrase = re.search(WORDS, linked.run("olga", "keyquorum sign"))[1]
    options = f"--id {name} --jurisdiction {name[:2].upper()} --address {linked.host}:{port} --accept automatic"
    options += more
    linked.servers[name] = linked.start(name, f"keyquorum-custodian join {link} --words '{phrase}' --dir DIR {options}")
    linked.servers[name].hear("Waiting")
    return linked.servers[name].hear(WORDS)


def apply(linked, custodians, quorum):
    linked.declare(custodians=custodians, quorum=quorum)
    applying = linked.start("olga", "keyquorum cluster apply --yes --wait --wait-for-keys 9m")
    applying.hear("Waiting: the other operators")
    linked.sign_all("per")
    return applying


def approve_once(linked, *custodians):
    for name in custodians:
        linked.until(name, "keyquorum-custodian approve --dir DIR", "[0-9a-f]{32}")
        assert linked.approve_all(name) == 1


def back_up(linked, *custodians):
    recipient = linked.root / "vault.pub"
    if not recipient.exists():
        linked.environment["KEYQUORUM_RECIPIENT_PASSPHRASE"] = "a passphrase for the backups"
        linked.run("olga", f"keyquorum-custodian backup keygen {linked.root}/vault")
    for name in custodians:
        shutil.rmtree(linked.home(name) / "backups", ignore_errors=True)
        (linked.home(name) / "backups").mkdir()
        linked.run(name, f"keyquorum-custodian backup --dir DIR --to {recipient} --out backups/newest")


def encrypt(linked, name):
    (linked.home("alice") / name).write_text(name)
    return linked.run("alice", f"keyquorum data encrypt {name} {name}.kqs --name {name} {LABELS}")


def create_service(linked, name):
    folder = linked.home("alice") / name
    folder.mkdir()
    (folder / "service.toml").write_text(SERVICE.format(name=name))
    (folder / "server.py").write_text("print('serving')")
    linked.run("alice", f"keyquorum service create {name} --key demo --expires 7d")
    return folder


def names(items):
    return sorted((item["kind"], item["name"].rpartition("/")[2]) for item in items)


def test_a_rule_that_needs_a_newcomer_is_signed_only_when_the_coordinator_reaches_it(linked):
    mistaken = {"jp-1": join(linked, "jp-1", 7460, f" --listen {linked.host}:7462")}
    linked.declare(custodians=dict.fromkeys(CUSTODIANS) | mistaken, quorum=3)
    refusal = " ".join(linked.run("olga", "keyquorum cluster apply --yes", 1).split())
    assert f"has not reached: jp-1 at {linked.host}:7460" in refusal
    assert linked.sign_all("per") == 0

    linked.declare(custodians=dict.fromkeys(CUSTODIANS) | {"no-1": join(linked, "no-1", 7461)})
    linked.run("olga", "keyquorum cluster apply --yes")
    assert linked.sign_all("per") > 0
    linked.servers["no-1"].hear('"ready"')


def test_work_goes_on_while_the_cluster_grows_and_each_admin_approves_once(linked):
    linked.run("olga", "keyquorum key create canary --canary --retain 0s")
    linked.run("ch-1", "keyquorum-custodian review --accept review --dir DIR")
    new = {"jp-1": join(linked, "jp-1", 7460), "no-1": join(linked, "no-1", 7461)}
    applying = apply(linked, dict.fromkeys(CUSTODIANS) | new, 3)
    reviewed = ""
    while "All documents are signed" not in applying.output:
        assert applying.process.poll() is None, applying.output
        reviewed += linked.run("ch-1", "keyquorum-custodian review --dir DIR", typed="y\n" * 3, terminal=True)
    assert "covers a new epoch of every key" in reviewed
    applying.hear("waits for the approval of the admins of de-1, is-1, jp-1, no-1")

    linked.stop("jp-1")
    assert "the previous rule still applies: at least 2 of the 3 custodians" in encrypt(linked, "cohort")
    linked.run("alice", f"keyquorum secret encrypt cohort secret.kq {LABELS}")
    assert re.search(r"(?m)^degraded: (?s:.*)demo: it is not renewed", linked.run("olga", "keyquorum status"))
    assert names(linked.json("alice", "keyquorum data migrate --timeout 1s", 1)["blocked"]) == [("key", "demo")]
    linked.serve("jp-1")

    approve_once(linked, "de-1", "is-1", *new)
    assert "Every key is ready for new work" in applying.finish()
    assert [linked.approve_all(name) for name in (*CUSTODIANS, *new)] == [0] * 5
    assert "previous rule" not in encrypt(linked, "later")
    linked.run("olga", "keyquorum drill run custodian-loss")

    # The approval covers neither other settings nor a second renewal.
    linked.start("olga", "keyquorum key rotate demo --fresh")
    assert "covers" not in linked.until("de-1", "keyquorum-custodian approve --dir DIR", "renew")


@pytest.mark.release_check
def test_an_owner_moves_everything_once_the_new_epoch_is_backed_up(linked):
    home = linked.home("alice")
    for name in ("cohort", "warned", "mislaid"):
        encrypt(linked, name)
    linked.run("alice", "keyquorum data push cohort.kqs")
    linked.run("alice", "keyquorum key export demo --out demo.kqpub")
    linked.run("alice", f"keyquorum secret encrypt cohort secret.kq {LABELS}")
    create_service(linked, "model")
    (create_service(linked, "edited") / "server.py").write_text("print('work in progress')")
    (home / "mislaid.kqs").rename(home / "elsewhere.kqs")
    back_up(linked, *CUSTODIANS)
    linked.run("olga", "keyquorum key rotate demo")

    before = linked.json("alice", "keyquorum data migrate --timeout 1s", 1)
    assert names(before["moved"]) == [("sealing key", "demo.kqpub")]
    assert "The admins of ch-1, de-1, is-1 run" in before["blocked"][0]["text"]
    assert "no quorum has a backup of epoch 2" in linked.run("alice", "keyquorum data rewrap warned.kqs")
    refusal = linked.run("olga", DESTROY.format(epoch=1), 1)
    assert "no quorum has a backup of epoch 2" in refusal
    assert "Must act: alice runs `keyquorum data migrate` and rewraps its small secrets" in refusal

    back_up(linked, "ch-1", "de-1")
    after = linked.json("alice", "keyquorum data migrate", 1)
    assert names(after["moved"]) == [("data set", "cohort"), ("file", "cohort.kqs"), ("service", "model")]
    left = {item["kind"]: item["text"] for item in after["left"]}
    assert left.keys() == {"file", "service", "secrets"}
    assert "mislaid.kqs" in left["file"]
    assert "have changed" in left["service"]

    for line in (
        "data rewrap elsewhere.kqs",
        "service update edited",
        "secret oldest 2 --key demo --all-names",
        "secret release --key demo --all-names --yes",
    ):
        assert "backed up" not in linked.run("alice", f"keyquorum {line}")
    waiting = r"No owner must act. Only waiting: alice has released small secrets, and the release takes effect on \d"
    linked.until("olga", "keyquorum key show demo", waiting)
    assert re.search(waiting, linked.run("olga", DESTROY.format(epoch=1), 1))
    assert "Only waiting" in linked.run("alice", "keyquorum data migrate")


def test_a_migration_that_was_interrupted_after_a_new_header_is_completed(linked):
    encrypt(linked, "cohort")
    linked.run("olga", "keyquorum key rotate demo")
    # This is the state after a kill: the file has its new header, but its registration and its note are the old ones.
    (notes,) = linked.home("alice").rglob("known-keys.sqlite")
    earlier, file_id = notes.read_bytes(), linked.json("alice", "keyquorum data show cohort.kqs")["file_id"]
    linked.run("alice", "keyquorum data rewrap cohort.kqs")
    linked.run("alice", f"keyquorum data register --key demo --epoch 1 --digest {file_id}")
    linked.run("alice", f"keyquorum data deregister --key demo --epoch 2 --digest {file_id}")
    notes.write_bytes(earlier)

    assert names(linked.json("alice", "keyquorum data migrate")["moved"]) == [("file", "cohort.kqs")]
    dependents = linked.json("olga", "keyquorum key show demo")["dependents"]
    assert [(row["epoch"], row["files"]) for row in dependents] == [(2, 1)]


@pytest.mark.release_check
def test_one_custodian_of_five_is_exchanged_and_the_old_epoch_is_erased(linked):
    new = {"no-1": join(linked, "no-1", 7460), "se-1": join(linked, "se-1", 7461)}
    growing = apply(linked, dict.fromkeys(CUSTODIANS) | new, 3)
    growing.hear("waits for the approval")
    approve_once(linked, *CUSTODIANS, *new)
    growing.finish()
    linked.run("olga", "keyquorum key create canary --canary --retain 0s")
    encrypt(linked, "cohort")
    linked.run("alice", "keyquorum data push cohort.kqs")
    create_service(linked, "model")

    staying = (*CUSTODIANS, "no-1")
    applying = apply(linked, dict.fromkeys(staying) | {"jp-1": join(linked, "jp-1", 7462)}, 3)
    applying.hear("waits for the approval")
    assert "QUORUM_RULE" in linked.run("alice", f"keyquorum data encrypt cohort new.kqs {LABELS}", 1)
    approve_once(linked, *staying, "jp-1")
    applying.finish()
    linked.stop("se-1")
    assert "You have nothing left to move" in linked.run("alice", "keyquorum data migrate")
    assert "of these operators to run `keyquorum sign`: per" in linked.run("olga", DESTROY.format(epoch=2))
    linked.sign_all("per")
    linked.until("olga", "keyquorum key show demo", "The erasure of epoch 2 waits for the approval of the admins")
    approve_once(linked, *staying, "jp-1")
    linked.until("olga", "keyquorum key show demo", r"2 +destroyed")
    assert linked.run("alice", "keyquorum data decrypt cohort.kqs -").count("cohort") > 1
    linked.run("olga", "keyquorum drill run custodian-loss")
