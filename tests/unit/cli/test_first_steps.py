"""What commands say to someone who has just installed keyquorum, or joined a cluster."""

import runpy
import sys
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import typer
from typer.testing import CliRunner

import keyquorum_custodian.cli
from keyquorum.admin.keys.dependents import Dependent
from keyquorum.cli.commands.keys import key
from keyquorum.cli.commands.proposals import inbox
from keyquorum.cli.ui import output
from keyquorum.cluster.files.profiles import default_profile, find_profile
from keyquorum_core.changes.agreement import HELD_BACK, ChangeOutcome, Confirmation
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.joining.install import lacking

ROLES = Path(__file__).parents[3] / "distribution/keyquorum_roles.py"


@pytest.mark.parametrize("role", ["custodian", "coordinator"])
def test_only_an_installed_role_has_a_version(monkeypatch, capsys, role):
    needed = ["pytest; extra == 'coordinator'", "absent-package; extra == 'custodian'"]
    monkeypatch.setattr(metadata, "requires", lambda _: needed)
    monkeypatch.setattr(sys, "argv", [f"keyquorum-{role}", "--version"])
    command = runpy.run_path(str(ROLES))[role]
    command.__globals__["import_module"] = lambda _: SimpleNamespace(main=sys.exit)
    with pytest.raises(SystemExit) as ended:
        command()
    is_missing = "Install the extra 'custodian'" in capsys.readouterr().err
    assert bool(ended.value.code) == is_missing == (role == "custodian")


def test_any_command_writes_the_profile_of_an_admitted_member(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    default_profile().parent.mkdir()
    default_profile().with_name("joining.db").touch()
    monkeypatch.setattr("keyquorum.admin.proposals.joining.catch_up", lambda _: None)
    with pytest.raises(typer.BadParameter, match="keyquorum sign"):
        output.needs_profile(None)
    with pytest.raises(KeyquorumError) as caught:
        find_profile("")
    assert "keyquorum sign" in caught.value.next_step
    monkeypatch.setattr("keyquorum.admin.proposals.joining.catch_up", Path.touch)
    assert output.needs_profile(None) == default_profile()


def test_a_replacement_is_told_to_keep_waiting():
    register = Mock(misses_sponsor=False, members=lambda: Mock(get=lambda *_: "another digest"))
    assert "If you replace it, read them your fingerprint phrase, and keep waiting" in lacking(register, Mock())


def test_only_admins_who_review_are_told_to(capsys):
    item = Mock(digest="d", signed_by=["olga"], missing=0, refusals=[])
    inbox.show_state(item, {"d": Confirmation(ChangeOutcome.DECIDED, {"ch-1": HELD_BACK})})
    said = capsys.readouterr().out
    assert "Not installed yet at ch-1. With `--accept automatic`, that takes some seconds" in said
    assert "With `--accept review`, the admin runs" in said


def test_sign_does_not_warn_of_the_document_whose_outcome_it_shows():
    own = Mock(item=lambda digest: Mock(title="members", digest=digest, changes=(), effects=()))
    inbox._decide(own, "d", None, None, "", show=True)
    assert [call[0] for call in own.method_calls] == ["_will_await", "sign"]


def test_a_request_that_has_ended_is_explained(monkeypatch, tmp_path):
    monkeypatch.setattr("keyquorum_custodian.operator.client.fetch_approvals", AsyncMock(return_value=[]))
    said = CliRunner().invoke(keyquorum_custodian.cli.app, ["approve", "a" * 32, "--dir", str(tmp_path)]).output
    assert "another approval has settled it. Nothing waits for you now" in said


def test_key_show_counts_the_files_of_the_active_epoch(monkeypatch, capsys):
    client = MagicMock()
    client.__enter__.return_value = client
    client.key_epochs.return_value = [MagicMock(epoch=1, state="active", created_at=0, retired_at=0, ended_at=0)]
    client.key_dependents.return_value = [Dependent("demo", 1, "alice", 1, 0)]
    monkeypatch.setattr(output, "client_of", lambda *_: client)
    monkeypatch.setattr(key, "show_epoch", Mock())
    key.show("demo")
    assert "Under epoch 1: 1 file of alice." in capsys.readouterr().out
