"""One machine of a linked cluster has a wrong clock. Nothing is deleted, and the status names the machine."""

import os

import pytest

from tests.support.boards.guides import Guide
from tests.support.boards.linked import COORDINATOR, LABELS, WORKER, linked
from tests.support.boards.new_coordinator import check_secret, encrypt_secret, run_job
from tests.support.json_members import write_job
from tests.support.processes.aging import MovedClock

__all__ = ["linked"]

pytestmark = [pytest.mark.release_check, pytest.mark.timeout(900)]

DAY = 86400
guide = Guide("incidents/wrong-clock.md")


def with_own_clock(linked, tmp_path):
    """Returns the clock, and the environment of a process that has it. TLS keeps the machine's time."""
    clock = MovedClock(tmp_path / "clock")
    path = os.pathsep.join(filter(None, (clock.environment["PYTHONPATH"], os.environ.get("PYTHONPATH"))))
    return clock, {"MOVED_CLOCK": clock.environment["MOVED_CLOCK"], "MOVED_CLOCK_SPARES": "grpc", "PYTHONPATH": path}


def restart(linked, node, environment):
    linked.stop(node)
    linked.environment = environment
    linked.serve(node)
    linked.environment = {}


def test_the_coordinators_clock_expires_nothing_and_stops_nothing(linked, tmp_path):
    encrypt_secret(linked)
    write_job(linked.home("alice") / "waiting")
    job = linked.json("alice", "keyquorum job submit waiting --key demo --region eu")["job_id"]
    clock, environment = with_own_clock(linked, tmp_path)
    clock.move(30 * DAY)
    restart(linked, COORDINATOR, environment)
    for ahead, words, revoked in ((30 * DAY, "ahead of", "a"), (800 * DAY, "ahead of", "b"), (-DAY, "behind", "c")):
        clock.move(ahead)
        status = linked.until("olga", guide("keyquorum status"), rf"coordinator: its clock is .* {words}")
        assert "this machine" not in status
        check_secret(linked)
        linked.run("olga", f"keyquorum revoke job {revoked * 26} --reason test --unknown")
        assert linked.sign_all("per") == 1
        linked.until("olga", "keyquorum revoke list", rf"(?s){revoked * 26}.*This list is in force now")
    assert "this machine's clock is" in linked.run(COORDINATOR, guide("keyquorum-coordinator status"), None)
    clock.move(0)
    linked.serve(WORKER)
    linked.until("alice", f"keyquorum job result {job} --out late")
    run_job(linked, "after")
    assert "clock" not in linked.run("olga", guide("keyquorum status"), None)


def test_a_custodian_is_named_and_returns_with_the_named_command(linked, tmp_path):
    encrypt_secret(linked)
    clock, environment = with_own_clock(linked, tmp_path)
    restart(linked, "is-1", environment)
    clock.move(800 * DAY)
    linked.until("olga", guide("keyquorum status"), r"is-1: its clock is .* ahead of")
    check_secret(linked)
    clock.move(0)
    linked.until("olga", guide("keyquorum status"), r"(?s)is-1: cannot release.*forget-time")
    own_status = linked.run("is-1", guide("keyquorum-custodian status"), None)
    assert "forget-time" in own_status
    assert "expired" not in own_status
    linked.stop("is-1")
    linked.run("is-1", guide("forget-time"))
    linked.serve("is-1")
    linked.stop("ch-1")
    assert "hunter2" in linked.until("alice", f"keyquorum secret decrypt secret.kq {LABELS}")


def test_an_owners_clock_does_not_end_the_other_members_of_its_team(linked, tmp_path):
    linked.run("alice", f"keyquorum team add bob --identity {'b' * 64} --expires 1h")
    clock, linked.environment = with_own_clock(linked, tmp_path)
    clock.move(2 * 3600)
    linked.run("alice", f"keyquorum team add carol --identity {'c' * 64} --expires 1h")
    linked.environment = {}
    assert "bob" in linked.run("alice", "keyquorum team show")
