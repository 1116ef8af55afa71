"""``join``, ``identity create`` and ``identity backup`` write recovery copies, and ``identity restore`` opens them."""

import json
import os
import pty
import re
import select
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from keyquorum.cli import run
from keyquorum.cluster.files.keyfiles import read_public_keys, unlock
from keyquorum.cluster.profile import load_profile
from keyquorum_coordinator.api.certificates import load_authority, refuse_earlier
from keyquorum_core.errors import RefusedError
from keyquorum_core.joining.recertification import sign_recertification
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from tests.support.board import PASSPHRASE
from tests.support.boards.certificates import is_admitted
from tests.support.boards.founded import DAY, agree, founded, scene

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow

CODE = r"(?:[A-Z2-7]{4}-){7}[A-Z2-7]{4}"


@pytest.fixture
def keyquorum(capsys, monkeypatch):
    """Runs a command as a script does, and returns all that it prints."""
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)

    def command(*arguments, status=0):
        capsys.readouterr()
        ended_with = run(list(map(str, arguments)))
        said = " ".join("".join(capsys.readouterr()).split())
        assert ended_with == status, said
        return said

    return command


@contextmanager
def terminal(home, *arguments):
    """Starts a command for a person. Yields a function that awaits a text, answers, and returns what it has read."""
    ours, theirs = pty.openpty()
    line = [Path(sys.executable).with_name("keyquorum"), *arguments]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)

    def answer(prompt, typed):
        seen = ""
        while prompt not in " ".join(seen.split()):
            assert select.select([ours], [], [], 60)[0], seen
            seen += os.read(ours, 4096).decode()
        os.write(ours, f"{typed}\n".encode())
        return seen

    with subprocess.Popen(line, cwd=home, env={"HOME": str(home)}, start_new_session=True, **streams) as process:
        try:
            yield answer
            assert process.wait(60) == 0
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)


def joined(scene, keyquorum, name="alice"):
    profile = scene.root / name / "profile.toml"
    keyquorum("join", scene.link.encode(), "--name", name, "--profile", profile)
    return profile


def test_a_person_gets_a_code_that_replaces_a_forgotten_passphrase(tmp_path, keyquorum):
    (tmp_path / "drive").mkdir()
    with terminal(tmp_path, "identity", "create", "bob") as answer:
        answer("New passphrase", PASSPHRASE)
        answer("Repeat the passphrase", PASSPHRASE)
        answer("File or folder for the copy", "unplugged/copy")
        code = re.search(CODE, answer("File or folder for the copy", "drive") + answer("from your note", "AAAA"))[0]
        answer("That is not the code", code.lower())
    copy = tmp_path / "drive/bob.kqrecovery"
    assert "its earlier recovery code" in keyquorum("identity", "backup", copy, "--key-file", tmp_path / "bob.key.json")

    with terminal(tmp_path, "identity", "restore", copy, "--code") as answer:
        answer("Recovery code", code)
        assert code not in answer("New passphrase", "another one")
        answer("Repeat the passphrase", "another one")
    restored = unlock(tmp_path / ".config/keyquorum/bob.key.json", "owner", "bob", "another one")
    assert restored.identity.public == read_public_keys(tmp_path / "bob.pub.json").identity


def test_a_script_gets_a_copy_unless_it_declines_and_no_file_is_replaced(tmp_path, keyquorum):
    (tmp_path / "bob.kqrecovery").write_text("of earlier keys")
    said = keyquorum("identity", "create", "bob", "--out", tmp_path, "--json")
    copy = Path(json.JSONDecoder().raw_decode(said)[0]["recovery_copy"])
    assert (copy.name, copy.stat().st_mode & 0o777) == ("bob-2.kqrecovery", 0o600)
    assert not re.search(CODE, said)
    backup = "identity", "backup", tmp_path / "bob.kqrecovery", "--key-file", tmp_path / "bob.key.json"
    assert "it was not changed" in keyquorum(*backup, status=1)
    assert (tmp_path / "bob.kqrecovery").read_text() == "of earlier keys"
    restore = "identity", "restore", copy, "--profile", tmp_path / "profile.toml"
    assert "nothing was changed" in keyquorum(*restore, status=1)

    declined = keyquorum("identity", "create", "eve", "--out", tmp_path / "eve", "--recovery-copy", "none")
    assert "You have no recovery copy" in declined
    assert sorted(path.name for path in (tmp_path / "eve").iterdir()) == ["eve.key.json", "eve.pub.json"]


def test_an_interrupted_join_has_left_a_copy_that_gets_its_profile_from_the_board(scene, tmp_path, keyquorum):
    home = tmp_path / "carol"
    home.mkdir()
    words = scene.inbox("olga").words
    line = [Path(sys.executable).with_name("keyquorum"), "join", scene.link.encode(), "--name=carol", "--words", words]
    environment = {"HOME": str(home), "KEYQUORUM_PASSPHRASE": PASSPHRASE}
    with subprocess.Popen(line, env=environment, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        assert any(said.startswith(b"Waiting") for said in process.stderr)
        process.kill()
    shutil.move(home / ".config/keyquorum", scene.root / "carol")
    agree(scene, owners=("alice", "mallory", "carol"), classifications=["research", "medical"])
    shutil.rmtree(scene.root / "carol")

    profile = tmp_path / "new/profile.toml"
    keyquorum("identity", "restore", home / "carol-demo.kqrecovery", "--profile", profile)
    assert load_profile(profile).roster.digest == scene.board.register.roster.digest
    assert load_profile(profile).callers() == "owner carol"


def test_a_repeated_join_respects_that_the_owner_has_declined(scene, keyquorum):
    profile = scene.root / "alice/profile.toml"
    keyquorum("join", scene.link.encode(), "--name", "alice", "--profile", profile, "--recovery-copy", "none")
    joined(scene, keyquorum)
    assert not list(profile.parent.glob("*.kqrecovery"))


def test_a_restored_profile_shares_no_state_with_the_old_one(scene, tmp_path, keyquorum):
    profile, shared = joined(scene, keyquorum), tmp_path / "network drive"
    for state in (shared, profile.parent / "state", tmp_path / "used/state"):
        state.mkdir(parents=True, exist_ok=True)
        (state / "slots.sqlite").write_text("slots")
    profile.write_text(profile.read_text().replace('"state"', f'"{shared}"\ndefault_key = "demo"'))
    keyquorum("identity", "backup", tmp_path / "copy", "--profile", profile)

    keyquorum("identity", "restore", tmp_path / "copy", "--profile", tmp_path / "new/profile.toml")
    restored = load_profile(tmp_path / "new/profile.toml")
    assert (restored.state_dir, restored.default_key) == (tmp_path / "new/state", "demo")
    assert not list((tmp_path / "new").rglob("slots*"))
    into_used = "identity", "restore", tmp_path / "copy", "--profile", tmp_path / "used/profile.toml"
    assert "nothing was changed" in keyquorum(*into_used, status=1)


def test_an_old_copy_gets_a_new_certificate_unless_its_tls_key_was_revoked(scene, tmp_path, keyquorum):
    profile, config = joined(scene, keyquorum), scene.board.config
    member, now = Member(profile.parent), int(time.time())
    first = member.board.certify()
    expired = load_authority(config).certify("demo", "owner", "alice", member.request.parts["csr"], now=now - 400 * DAY)
    (profile.parent / "alice-cert.pem").write_bytes(expired)
    keyquorum("identity", "backup", tmp_path / "copy", "--profile", profile)

    keyquorum("identity", "restore", tmp_path / "copy", "--profile", tmp_path / "new/profile.toml")
    renewed = load_profile(tmp_path / "new/profile.toml").owner.tls.certificate
    assert renewed not in (first, expired)
    assert is_admitted(scene, AuthenticatedPeer("demo", "owner", "alice", renewed))
    assert member.board.certify() == first, "a thief with the ticket must not get the new one"
    mallory = unlock(scene.root / "mallory/mallory.key.json", "owner", "mallory", PASSPHRASE).identity
    with pytest.raises(RefusedError, match="signature"):
        member.board.certify(recertification=sign_recertification(mallory, member.request))

    refuse_earlier(config, "owner", "alice", now + 60)
    said = keyquorum("identity", "restore", tmp_path / "copy", "--profile", tmp_path / "late/profile.toml", status=1)
    assert "REVOKED" in said
    assert (tmp_path / "late/alice.key.json").exists()
