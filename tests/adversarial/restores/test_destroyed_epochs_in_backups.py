"""Promise: no backup can restore a destroyed epoch, once the backups that the product finds are deleted."""

from __future__ import annotations

import io
import json

import pytest
from typer.testing import CliRunner

from keyquorum_core.backup.file import BackupReader
from keyquorum_core.backup.records import unpack_seeds
from keyquorum_core.derivation import contributions, root
from keyquorum_core.errors import Reason
from keyquorum_custodian.backup.records import forget_backups
from keyquorum_custodian.cli import app
from tests.support.ceremonies import CONTEXT, Destroy, Make, derived, refused
from tests.support.scenes.promises import open_committee
from tests.support.scenes.restoring import KEY, back_up, wreck_and_restore

pytestmark = pytest.mark.slow


def seeds_in(vault, epoch):
    """Return the seeds that a thief of a recipient's key can read from all backups in a folder."""
    found = {}
    for path in vault.iterdir():
        for record in BackupReader(io.BytesIO(path.read_bytes())).records(KEY):
            if record.kind == "seeds" and record.number("epoch") == epoch:
                found |= unpack_seeds(record.data)
    return found


def find(*arguments):
    done = CliRunner().invoke(app, ["backup", "find", *map(str, arguments), "--json"])
    return done.exit_code, json.loads(done.stdout)


@pytest.mark.parametrize("size", [3, 5])
def test_every_backup_of_a_destroyed_epoch_is_found_without_a_recipients_key(tmp_path, size):
    vault = tmp_path / "vault"
    vault.mkdir()
    with open_committee(tmp_path / "custodians", size) as (committee, _):
        before = derived(committee, 1)
        for name in committee.ids:
            (vault / f"{name}.old").write_bytes(back_up(committee, name))
        Make.rotate(committee, "key-1").activate()
        Destroy(committee, "key-1", 1).approve().erase()
        for name in committee.ids:
            (vault / f"{name}.new").write_bytes(back_up(committee, name))
        assert root(contributions(seeds_in(vault, 1), CONTEXT), CONTEXT) == before  # receipts say nothing of backups
        code, found = find(vault, "--key", "key-1", "--epoch", 1)
        assert code == 0
        assert {each["file"] for each in found["files"]} == {str(vault / f"{name}.old") for name in committee.ids}
        for each in found["files"]:
            (vault / each["file"]).unlink()
        assert seeds_in(vault, 1) == {}
        assert len(find(vault, "--key", "key-1", "--epoch", 2)[1]["files"]) == size


def test_a_damaged_backup_is_not_passed_over(tmp_path):
    with open_committee(tmp_path / "custodians") as (committee, _):
        backup = back_up(committee, "ch-1")
    (tmp_path / "vault" / "2026").mkdir(parents=True)
    (tmp_path / "vault" / "notes.txt").write_text("nothing")
    (tmp_path / "vault" / "2026" / ".cut.partial").write_bytes(backup[:-9])
    code, found = find(tmp_path / "vault", "--key", "key-1")
    assert code == 1
    assert found["files"] == []
    assert [each["file"] for each in found["unreadable"]] == [str(tmp_path / "vault" / "2026" / ".cut.partial")]
    code, found = find(tmp_path / "nowhere")
    assert (code, len(found["unreadable"])) == (1, 1)


def test_the_custodian_names_its_backups_before_and_after_it_destroys_an_epoch(tmp_path):
    with open_committee(tmp_path) as (committee, _):
        node = committee.nodes["ch-1"]
        for _ in range(2):
            back_up(committee, "ch-1")
        Make.rotate(committee, "key-1").activate()
        assert not any("backup" in warning for warning in node.warnings())
        destroy = Destroy(committee, "key-1", 1)
        refused(Reason.APPROVAL, destroy.propose_one, "ch-1")
        (asked,) = node.ceremonies.approvals.pending()
        assert asked.difference[-1] == (
            "! 2 backups (1, 2) contain these seeds: after the erasure, make a new backup, and only then delete"
            " every copy of these"
        )
        destroy.approve().erase()
        (warning,) = [each for each in node.warnings() if "backup" in each]
        assert warning.startswith("key-1 epoch 1 is destroyed, but 2 backups (1, 2) contain its seeds.")
        assert "Keep them until you have made a new backup" in warning
        assert forget_backups(node.keystore, [], 1) == 1
        assert any("1 backup (number 2) contains its seeds" in warning for warning in node.warnings())
        assert forget_backups(node.keystore, [], 2) == 1
        assert not any("backup" in warning for warning in node.warnings())


def test_a_restored_custodian_says_that_it_does_not_know_its_earlier_backups(tmp_path):
    with open_committee(tmp_path) as (committee, _):
        back_up(committee, "ch-1")
        wreck_and_restore(committee, "ch-1", back_up(committee, "ch-1"))
        committee.open_all()
        node = committee.nodes["ch-1"]
        assert not any("number 2" in warning for warning in node.warnings())
        with node.keystore.transaction():
            node.keystore.end_epoch("key-1", 1, 1)
        assert any("backups up to number 2 are not on this custodian's list" in each for each in node.warnings())
        forget_backups(node.keystore, [], 2)
        assert not any("number 2" in warning for warning in node.warnings())
