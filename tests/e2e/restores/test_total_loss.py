"""The coordinator and all custodians are restored from backups, and only the store has survived."""

import os
import shutil
import time

import pytest

from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LABELS, LINK, PASSPHRASE, WORDS, linked

__all__ = ["linked"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def push(linked, name):
    (linked.home("alice") / name).write_text(name)
    linked.run("alice", f"keyquorum data encrypt {name} {name}.kqs --name {name} {LABELS}")
    linked.run("alice", f"keyquorum data push {name}.kqs")


def test_data_sets_from_before_and_after_the_backups_come_back(linked):
    vault = linked.home("olga") / "vault"
    linked.environment["KEYQUORUM_RECIPIENT_PASSPHRASE"] = PASSPHRASE
    push(linked, "early")
    linked.run("olga", f"keyquorum-custodian backup keygen {vault}")
    for name in CUSTODIANS:
        linked.run(name, f"keyquorum-custodian backup --dir DIR --to {vault}.pub --out backup")
    linked.environment["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")  # a new interpreter, as an admin has it
    linked.run(COORDINATOR, "keyquorum-coordinator backup --dir DIR --out backup")
    del linked.environment["PYTHONPATH"]
    push(linked, "late")
    linked.stop(COORDINATOR, *CUSTODIANS)
    shutil.move(linked.folder(COORDINATOR) / "artifacts", linked.home("store"))
    for name in (COORDINATOR, *CUSTODIANS):
        shutil.rmtree(linked.folder(name))

    linked.run(COORDINATOR, f"keyquorum-coordinator restore backup --dir DIR --store {linked.home('store')}")
    linked.serve(COORDINATOR)
    link = linked.start(COORDINATOR, "keyquorum-coordinator link --dir DIR").hear(LINK)
    join = f"join {link} --words '{linked.start('olga', 'keyquorum sign').hear(WORDS)}' --accept automatic"
    files = f"backup --recipient-key {vault} --operators {linked.folder('olga')}/operators.json"
    for port, name in enumerate(CUSTODIANS, 7450):
        place = f"--dir DIR --address {linked.host}:{port}"
        linked.run(name, f"keyquorum-custodian restore {files} {place}")
        own = f"--id {name} --jurisdiction {name[:2].upper()}"
        linked.servers[name] = linked.start(name, f"keyquorum-custodian {join} {place} {own}")
    linked.declare(custodians={name: linked.servers[name].hear(WORDS) for name in CUSTODIANS})
    applying = linked.start("olga", "keyquorum cluster apply --yes --wait --force")
    applying.hear("Waiting: the other operators")
    linked.sign_all("per")
    deadline = time.monotonic() + 240
    while applying.process.poll() is None:
        assert time.monotonic() < deadline, applying.output
        time.sleep(2)
        for name in CUSTODIANS:
            linked.approve_all(name)
    applying.finish()

    for name in ("early", "late"):
        linked.run("alice", f"keyquorum data pull {name} {name}.copy")
        linked.run("alice", f"keyquorum data decrypt {name}.copy {name}.plain")
        assert (linked.home("alice") / f"{name}.plain").read_text() == name
