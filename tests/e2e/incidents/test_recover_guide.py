"""docs/guides/recover.md, on a cluster that was set up with a link."""

import shutil

import pytest

from tests.support.boards.guides import Guide
from tests.support.boards.linked import COORDINATOR, WORKER, linked
from tests.support.boards.new_coordinator import check_secret, encrypt_secret, push_data_set, run_job

__all__ = ["linked"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_one_person_restores_the_coordinator_from_an_old_backup(linked):
    guide = Guide("recover.md", STORE=linked.root / "store")
    assert "Keep a copy of" in linked.run(COORDINATOR, guide("coordinator backup"))
    encrypt_secret(linked)
    push_data_set(linked)
    linked.serve(WORKER)
    job = run_job(linked, "before")
    assert "already using" in linked.run(COORDINATOR, guide("coordinator restore"), status=1)
    linked.stop(COORDINATOR)
    shutil.move(linked.folder(COORDINATOR) / "artifacts", linked.home("store"))
    shutil.rmtree(linked.folder(COORDINATOR))

    assert "Restored coordinator main of demo" in linked.run(COORDINATOR, guide("coordinator restore"))
    linked.servers[COORDINATOR] = linked.start(COORDINATOR, guide("coordinator serve"))
    linked.until(COORDINATOR, guide("coordinator status"), "ledger: current")
    status = linked.until("olga", guide("cluster status"), "everything can be released")
    assert "coordinator* never" not in status
    assert "; coordinator* " in status
    assert not guide.unused()
    check_secret(linked)
    with linked.connect("alice") as alice, alice.result(job) as result:
        assert result.files
        assert alice.data_pull("cohort", linked.root / "pulled.kqs").name == "cohort"
    run_job(linked, "after")
