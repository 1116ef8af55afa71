"""What happens to a full cluster. Each event begins with all processes stopped, and follows the manual."""

import shutil

from tests.support.boards.linked import COORDINATOR, CUSTODIANS
from tests.support.life import things

_BACKUP = "main.backup"


def restart(site):
    site.serve_all()
    site.kill(COORDINATOR, *CUSTODIANS)


def back_up_the_coordinator(site):
    site.serve_all()
    with site.new_interpreters():
        site.run(COORDINATOR, f"keyquorum-coordinator backup --dir DIR --out {_BACKUP}")


def restore_the_coordinator(site):
    """docs/guides/recover.md"""
    if COORDINATOR in site.servers:
        site.kill(COORDINATOR)
    store = site.home("store")
    shutil.move(site.folder(COORDINATOR) / "artifacts", store)
    shutil.rmtree(site.folder(COORDINATOR))
    with site.new_interpreters():
        verified = site.json(COORDINATOR, f"keyquorum-coordinator backup verify {_BACKUP} --store {store}")
        assert verified["usable"], verified
        site.run(COORDINATOR, f"keyquorum-coordinator restore {_BACKUP} --dir DIR --store {store}")


def miss_the_data_sets(site):
    """What an owner meets after release 0.5 has restored its own backup."""
    site.serve(COORDINATOR, *CUSTODIANS)
    site.until("alice", "keyquorum data list --json", r'"data_sets": \[\]')


def lose_the_database(site):
    files = list(site.folder(COORDINATOR).glob("coordinator.db*"))
    assert files
    for file in files:
        file.unlink()
    site.facts["rebuilt"] = True


def restore_a_quorum(site):
    """docs/guides/custodian/restore.md"""
    site.serve_all()
    lost, vault = CUSTODIANS[:2], site.home("olga") / "vault"
    site.run("olga", f"keyquorum-custodian backup keygen {vault}")
    for name in lost:
        site.run(name, f"keyquorum-custodian backup --dir DIR --to {vault}.pub --out backup")
    site.kill(*lost)
    site.run("olga", "keyquorum status", status=1)
    files = f"backup --recipient-key {vault} --operators {site.folder('olga')}/operators.json"
    for name in lost:
        shutil.rmtree(site.folder(name))
        site.run(name, f"keyquorum-custodian restore {files} --dir DIR --address {site.address_of(name)}")
    site.apply(custodians=dict.fromkeys(CUSTODIANS) | {name: site.join_custodian(name) for name in lost})


def replace_a_custodian(site):
    """docs/guides/incidents/custodian-loss.md"""
    site.serve_all()
    lost = CUSTODIANS[-1]
    site.kill(lost)
    shutil.rmtree(site.folder(lost))
    site.apply(custodians=dict.fromkeys(CUSTODIANS) | {lost: site.join_custodian(lost)})


def rotate_and_let_a_year_pass(site):
    """docs/guides/operator/certificates.md. A job waits for at most 30 days, so the waiting ones run first."""
    site.serve_all()
    site.run("olga", f"keyquorum key rotate {things.KEY}")
    site.serve_worker()
    for waiting in ("Checkpoint", "QueuedJob"):
        site.client("alice").wait(site.facts["things"][waiting], timeout=90)
    for days in (350, 16):
        site.stop_all()
        site.let_pass(days)
        site.serve(COORDINATOR, *CUSTODIANS)
        if days > 30:
            site.renew_certificates()
            site.apply()
            things.renew_all(site)


def raise_the_minimum_version(site):
    """Afterwards, a data set that an earlier release has pushed is version 1 of its name."""
    site.serve_all()
    site.apply(oldest_release=0.6)
    alice, file = site.client("alice"), site.scratch / "next"
    file.write_text("next")
    things.expect(alice.data_push(file, name="counted", new_version=True).version, 2)
    things.expect(things.pulled(site, alice, "counted@1"), things.COHORT)
    alice.data_remove("counted@2")


EVENTS = {
    each.__name__: each
    for each in (
        restart,
        raise_the_minimum_version,
        back_up_the_coordinator,
        restore_the_coordinator,
        miss_the_data_sets,
        lose_the_database,
        restore_a_quorum,
        replace_a_custodian,
        rotate_and_let_a_year_pass,
    )
}
