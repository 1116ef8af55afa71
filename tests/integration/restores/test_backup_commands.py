"""``keyquorum-custodian backup find`` and ``deleted``, at a custodian that serves."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from keyquorum_custodian.cli import app
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Destroy, Make
from tests.support.custodian import start_custodian_process
from tests.support.scenes.restoring import back_up

ME = "ch-1"


def run(*arguments):
    done = CliRunner().invoke(app, ["backup", *map(str, arguments)])
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.slow
def test_the_custodians_record_and_the_files_are_put_together(tmp_path):
    committee = found_committee(tmp_path / "custodians")
    vault = tmp_path / "vault"
    vault.mkdir()
    committee.open_all()
    committee.generate()
    (vault / "first").write_bytes(back_up(committee, ME))
    back_up(committee, ME)  # and nobody knows where that is
    Make.rotate(committee, "key-1").activate()
    Destroy(committee, "key-1", 1).approve().erase()
    (vault / "third").write_bytes(back_up(committee, ME))
    committee.close()

    folder = ("--dir", committee.directory(ME))
    serving = start_custodian_process(committee.directory(ME))
    try:
        found = json.loads(run("find", vault, *folder, "--json"))
        epoch = [{"key_id": "key-1", "epoch": 1}]
        assert [(each["file"], each["sequence"], each["epochs"]) for each in found["files"]] == [
            (str(vault / "first"), 1, epoch)
        ]
        assert [(each["sequence"], each["epochs"]) for each in found["elsewhere"]] == [(2, epoch)]
        assert (found["unlisted"], found["unreadable"]) == (0, [])
        text = run("find", vault, *folder)
        assert "not in these folders" in text
        assert "contains the seeds of key-1 epoch 1" in text

        lost = found["elsewhere"][0]["backup_id"]
        assert json.loads(run("deleted", lost, *folder, "--json")) == {"forgotten": 1}
        (vault / "first").unlink()
        assert "from the custodian's record: 1" in run("deleted", "--up-to", 1, *folder)
        assert run("find", vault, *folder) == "None of the backups found contains these seeds.\n"
        assert len(json.loads(run("find", *folder, "--key", "key-1", "--json"))["elsewhere"]) == 1
    finally:
        serving.stop()


def test_a_search_needs_a_place_and_an_epoch_its_key(tmp_path):
    for arguments in (["find"], ["find", str(tmp_path), "--epoch", "1"], ["deleted", "--dir", str(tmp_path)]):
        assert CliRunner().invoke(app, ["backup", *arguments]).exit_code == 2
