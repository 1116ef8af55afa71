"""docs/guides/recover.md, on a cluster that was set up with a link."""

import re
import shutil
import signal
import time

import pytest

from tests.support.boards.guides import Guide
from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LABELS, WORKER, linked
from tests.support.boards.new_coordinator import check_secret, encrypt_secret, push_data_set, run_job

__all__ = ["linked"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

STATUS = "keyquorum-coordinator status --dir DIR"


def test_one_person_restores_the_coordinator_from_an_old_backup(linked):
    guide = Guide("recover.md", STORE=linked.root / "store")
    assert "Keep a copy of" in linked.run(COORDINATOR, guide("--out main.backup"))
    encrypt_secret(linked)
    push_data_set(linked)
    linked.serve(WORKER)
    job = run_job(linked, "before")
    assert "already using" in linked.run(COORDINATOR, guide("coordinator restore"), status=1)
    linked.stop(COORDINATOR)
    shutil.move(linked.folder(COORDINATOR) / "artifacts", linked.home("store"))
    shutil.rmtree(linked.folder(COORDINATOR))

    verified = linked.run(COORDINATOR, guide("backup verify"))
    assert verified.startswith("The backup and the store are usable.")
    assert "data sets: 1, results: 1" in verified
    assert "Restored coordinator main of demo" in linked.run(COORDINATOR, guide("coordinator restore"))
    linked.servers[COORDINATOR] = linked.start(COORDINATOR, guide("coordinator serve"))
    linked.until(COORDINATOR, guide("coordinator status"), "ledger: current")
    status = linked.until("olga", guide("keyquorum status"), "everything can be released")
    assert "coordinator* never" not in status
    assert "; coordinator* " in status
    # The other commands are for an old coordinator that still runs, and for a data set that lost its name in a merge.
    assert guide.unused() == [
        "keyquorum-coordinator take-over --dir DIR",
        "keyquorum data list",
        "keyquorum data remove DIGEST",
        "keyquorum data pull DIGEST FILE",
    ]
    check_secret(linked)
    with linked.connect("alice") as alice, alice.result(job) as result:
        assert result.files
        assert alice.data_pull("cohort", linked.root / "pulled.kqs").name == "cohort"
    run_job(linked, "after")


def test_a_rehearsal_finds_a_copy_without_records_and_a_key_outside_the_folder(linked):
    backup = "keyquorum-coordinator backup --dir DIR --out ../{}.backup"
    verify = "keyquorum-coordinator backup verify ../{}.backup --store {}"
    folder = linked.folder(COORDINATOR)
    linked.run(COORDINATOR, backup.format("early"))
    push_data_set(linked)
    store = shutil.copytree(folder / "artifacts", linked.root / "store/artifacts").parent
    shutil.rmtree(store / "artifacts/records")
    (problem,) = linked.json("copy", verify.format("early", store), status=1)["problems"]
    assert re.fullmatch("data set [0-9a-f]{64}: .* neither store nor backup has its record", problem)

    outside = shutil.move(folder / "tls-key.pem", linked.root)
    settings = folder / "coordinator.toml"
    settings.write_text(settings.read_text().replace('"tls-key.pem"', f'"{outside}"'))
    linked.run(COORDINATOR, backup.format("late"))
    (problem,) = linked.json("copy", verify.format("late", folder), status=1)["problems"]
    assert problem.startswith(f"{outside} is outside the coordinator's folder")


@pytest.mark.release_check
def test_a_copy_that_reaches_no_custodian_does_not_replace_the_folder_in_the_live_store(linked):
    folder = linked.folder(COORDINATOR)
    linked.run(COORDINATOR, "keyquorum-coordinator backup --dir DIR --out ../main.backup")
    linked.stop(COORDINATOR, *CUSTODIANS)
    before = contents(folder / "artifacts/folders")
    linked.run("copy", f"keyquorum-coordinator restore ../main.backup --dir DIR --store {folder}")
    linked.serve("copy")
    linked.until("copy", STATUS, "ledger: asking")
    time.sleep(12)  # a coordinator looks at its folder every five seconds
    assert before
    assert contents(folder / "artifacts/folders") == before

    linked.serve(*CUSTODIANS)
    deadline = time.monotonic() + 60
    while contents(folder / "artifacts/folders") == before:
        assert time.monotonic() < deadline
        time.sleep(0.5)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def start_copy(linked, store):
    """Restores the backup, and starts it beside the live coordinator."""
    linked.run("copy", f"keyquorum-coordinator restore ../main.backup --dir DIR --store {store}")
    settings = linked.folder("copy") / "coordinator.toml"
    settings.write_text(re.sub(r":74(\d\d)\b", r":75\1", settings.read_text()))
    linked.run("copy", f"keyquorum-coordinator link --dir DIR --board-listen {linked.host}:7544")
    linked.serve("copy")
    linked.until("copy", STATUS, "^failing: another coordinator of this cluster is running")
    linked.until("copy", STATUS, r"it\s+was\s+running")


@pytest.mark.release_check
def test_only_one_coordinator_writes_after_a_lost_connection_or_a_freeze(linked):
    encrypt_secret(linked)
    linked.run(COORDINATOR, "keyquorum-coordinator backup --dir DIR --out ../main.backup")
    store = shutil.copytree(linked.folder(COORDINATOR) / "artifacts", linked.root / "store/artifacts").parent
    before = contents(store)
    start_copy(linked, store)
    linked.stop(*CUSTODIANS)
    linked.serve(*CUSTODIANS)
    assert "ledger: standby" in linked.run("copy", STATUS, status=1)
    assert contents(store) == before

    live = linked.servers[COORDINATOR].process
    live.send_signal(signal.SIGSTOP)
    try:
        linked.run("copy", "keyquorum-coordinator take-over --dir DIR")
        linked.until("copy", STATUS, "ledger: current")
    finally:
        live.send_signal(signal.SIGCONT)
    linked.until(COORDINATOR, STATUS, "ledger: standby")
    linked.stop("copy")
    linked.run(COORDINATOR, "keyquorum-coordinator take-over --dir DIR")
    linked.until(COORDINATOR, STATUS, "^healthy")
    check_secret(linked)


def test_a_rehearsal_finds_damage_and_a_started_copy_does_no_harm(linked):
    encrypt_secret(linked)
    push_data_set(linked)
    linked.run(COORDINATOR, "keyquorum-coordinator backup --dir DIR --out ../main.backup")
    store = shutil.copytree(linked.folder(COORDINATOR) / "artifacts", linked.root / "store/artifacts").parent
    (block,) = store.glob("artifacts/data/*/0/*")
    block.write_bytes(bytes(block.stat().st_size))
    before = contents(store)
    verify = f"keyquorum-coordinator backup verify ../main.backup --store {store}"
    assert linked.json("copy", f"{verify} --quick")["usable"]
    (problem,) = linked.json("copy", verify, status=1)["problems"]
    assert "block 0 of alice/cohort is missing or damaged" in problem
    assert "not this coordinator's store" in linked.run("copy", f"{verify}/elsewhere", status=1)

    start_copy(linked, store)
    linked.stop(COORDINATOR)
    linked.serve(COORDINATOR)
    check_secret(linked)
    assert "ledger: standby" in linked.run("copy", STATUS, status=1)
    assert "hunter2" in linked.run("alice", f"keyquorum secret decrypt secret.kq {LABELS}")
    assert contents(store) == before
