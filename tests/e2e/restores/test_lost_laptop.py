"""An owner loses its machine, and goes on with the copy that ``join`` wrote (docs/guides/owner/recovery-copy.md)."""

import shutil

import pytest

from tests.support.boards.guides import Guide
from tests.support.boards.linked import LABELS, WORKER, linked
from tests.support.boards.new_coordinator import check_data_set, check_secret, encrypt_secret, push_data_set, run_job

__all__ = ["linked"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def files_in(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_one_command_gives_an_owner_its_results_and_data_on_a_new_machine(linked):
    home, drive = linked.home("alice"), linked.home("drive")
    linked.serve(WORKER)
    encrypt_secret(linked)
    push_data_set(linked)
    job = run_job(linked, "first")
    result = files_in(home / "first-result")
    for name in ("alice-demo.kqrecovery", "secret.kq"):
        shutil.copy(home / name, drive)
    shutil.rmtree(home)

    restore = Guide("owner/recovery-copy.md")("identity restore /media/usb/bob-demo.kqrecovery")
    restore = restore.replace("/media/usb/bob", f"{drive}/alice")
    assert "Restored owner alice. Your profile is" in linked.run("alice", restore)
    shutil.copy(drive / "secret.kq", home)
    linked.run("alice", f"keyquorum job result {job} --out again")
    assert files_in(home / "again") == result != {}
    check_data_set(linked)
    check_secret(linked)
    linked.run("alice", f"keyquorum secret encrypt - new.kq {LABELS}", typed="new")
