"""`keyquorum unlock` and `lock`, with real keepers in a folder of the test's own."""

import inspect
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum.cli import run
from keyquorum.cli.ui import output
from keyquorum.cluster.files.key_agent import calls, process, wire
from keyquorum.cluster.files.keyfiles import unlock
from keyquorum_core.crypto.hpke import RecipientKey, Suite, seal
from keyquorum_core.crypto.keywrap import LoadedKeys, save_keys
from keyquorum_core.crypto.signing import Identity, open_envelope, sign
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.job_name import open_name, seal_name

pytestmark = pytest.mark.slow

WORDS = "the passphrase of this test"
REAL = LoadedKeys("ada", "owner", Identity.generate(), RecipientKey.generate())


@pytest.fixture
def file(monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # a socket's path must be short
        monkeypatch.setenv("XDG_RUNTIME_DIR", folder)
        monkeypatch.setattr(wire, "usual_folders", lambda: [Path(folder, "usual")])
        for name in ("KEYQUORUM_PASSPHRASE", "KEYQUORUM_PROFILE"):
            monkeypatch.delenv(name, raising=False)
        Path(folder, "words").write_text(WORDS)
        path = Path(folder, "ada.key.json")
        path.write_bytes(save_keys(REAL.identity, REAL.recipient, WORDS, "owner", "ada", memlimit=8192))
        yield path
        calls.lock()


def unlocked(file, *options):
    assert run(["unlock", str(file), "--passphrase-file", str(file.with_name("words")), *options]) == 0
    return unlock(file, "owner", "ada", None)


def refusal(call, *arguments):
    with pytest.raises(KeyquorumError) as refused:
        call(*arguments)
    return refused.value.reason


def connected(file):
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(os.fspath(wire.socket_for(file.read_bytes())))
    return connection


def keeper_of(file):
    with connected(file) as connection:
        return struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]


def wait_for_end(pid):
    while True:
        try:
            if Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z"):
                return
        except OSError:
            return
        time.sleep(0.02)


@pytest.mark.quick
def test_an_unlocked_file_does_all_that_its_keys_do_and_gives_none_out(file):
    keys = replace(unlocked(file), name="team")
    with ThreadPoolExecutor(4) as pool:
        for number, signed in enumerate(pool.map(lambda n: sign(keys.identity, "test", b"%d" % n), range(12))):
            assert open_envelope(signed, "test", REAL.identity.public, "test") == b"%d" % number
    for suite in Suite:
        recipient = keys.recipient_for(suite)
        assert (recipient.suite, recipient.public) == (suite, REAL.recipient_for(suite).public)
        assert recipient.open(seal(recipient.public, b"secret", b"info"), b"info") == b"secret"
        assert refusal(recipient.open, seal(recipient.public, b"secret", b"info"), b"other") is Reason.UNSEAL
        assert refusal(recipient.to_seed_bytes) is Reason.PASSPHRASE
    assert refusal(keys.recipient_for, "MLKEM768_X25519+other") is Reason.RECIPIENT
    assert open_name(seal_name("a name", keys.identity, "job"), REAL.identity, "job") == "a name"
    assert keys.identity.resume_key(b"state") == REAL.identity.resume_key(b"state")
    assert keys.identity.content_tag(b"labels", "key", b"id") == REAL.identity.content_tag(b"labels", "key", b"id")
    assert refusal(keys.identity.seeds) is Reason.PASSPHRASE
    assert refusal(keys.identity.line.ask, b"seeds") is Reason.UNSUPPORTED
    assert refusal(unlock, file, "operator", None, None) is Reason.ROLE


@pytest.mark.quick
@pytest.mark.parametrize(("real", "kept"), [(Identity, calls._AgentIdentity), (RecipientKey, calls._AgentRecipient)])
def test_the_stand_ins_have_every_method_that_needs_a_private_key(real, kept):
    methods = {name for name, each in vars(real).items() if inspect.isfunction(each) and name[0] != "_"}
    assert methods <= vars(kept).keys()


@pytest.mark.quick
def test_it_replaces_the_prompt_but_no_passphrase_that_is_given(file, monkeypatch):
    unlocked(file)
    assert unlock(file, "owner", "ada", output.passphrase_source(None)).identity.public == REAL.identity.public
    assert refusal(unlock, file, "owner", "ada", "wrong") is Reason.PASSPHRASE
    assert unlock(file, "owner", "ada", output.passphrase_source(file.with_name("words"))).identity.seeds()
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", WORDS)
    assert unlock(file, "owner", "ada", None).identity.seeds()


def test_lock_ends_it_also_for_programs_that_still_run(file, capsys):
    keys, keeper = unlocked(file), keeper_of(file)
    assert "owner ada is unlocked until" in capsys.readouterr().out
    assert run(["unlock", "--list", "--json"]) == 0
    assert [each["key_file"] for each in json.loads(capsys.readouterr().out)["unlocked"]] == [str(file)]
    assert run(["lock", str(file.with_name("words"))]) == 0
    assert keys.identity.sign_pair(b"")
    assert run(["lock"]) == 0
    assert capsys.readouterr().out == f"nothing was unlocked\nowner ada is locked: {file}\n"
    assert refusal(keys.identity.sign_pair, b"") is Reason.PASSPHRASE
    assert refusal(unlock, file, "owner", "ada", None) is Reason.PASSPHRASE
    assert list(wire.folder().iterdir()) == []
    wait_for_end(keeper)
    unlocked(file)
    assert keys.identity.sign_pair(b"")


def test_it_ends_on_time_although_it_is_in_use(file):
    keys, keeper = unlocked(file), keeper_of(file)
    run(["unlock", str(file), "--passphrase-file", str(file.with_name("words")), "--expires", "1s"])
    wait_for_end(keeper)
    while keys.identity.line.ask(b"sign", b""):
        time.sleep(0.05)
    assert calls.listed() == []


@pytest.mark.quick
@pytest.mark.parametrize(("slept", "wall"), [(61, -3600), (0, 61)], ids=["suspended, clock set back", "paused"])
def test_either_clock_ends_it(slept, wall, monkeypatch):
    end, now, real = process.End(60), time.time(), time.clock_gettime
    assert end.seconds_left() > 0
    monkeypatch.setattr(time, "clock_gettime", lambda clock: real(clock) + slept * (clock == time.CLOCK_BOOTTIME))
    monkeypatch.setattr(time, "time", lambda: now + wall)
    assert end.seconds_left() < 0


@pytest.mark.parametrize("how", ["killed", "logged out"])
def test_nothing_serves_after_the_keeper_is_killed_or_its_socket_is_gone(file, how):
    keys, keeper = unlocked(file), keeper_of(file)
    if how == "killed":
        os.kill(keeper, signal.SIGKILL)
    else:
        wire.socket_for(file.read_bytes()).unlink()
    wait_for_end(keeper)
    assert refusal(keys.identity.sign_pair, b"") is Reason.PASSPHRASE


@pytest.mark.quick
def test_the_keeper_is_protected_and_leaves_no_secret_around(file, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", WORDS)
    assert run(["unlock", str(file)]) == 0
    about = Path(f"/proc/{keeper_of(file)}")
    assert [each.is_socket() for each in wire.folder().iterdir()] == [True]
    assert "Max core file size 0 0" in " ".join((about / "limits").read_text().split())
    assert int((about / "status").read_text().split("VmLck:")[1].split()[0]) > 0
    if os.geteuid():  # then the kernel shows the protection
        assert (about / "environ").stat().st_uid == 0
    elif os.access(about / "environ", os.R_OK):
        with suppress(PermissionError):  # root in a container may not look either
            assert WORDS.encode() not in (about / "environ").read_bytes()


def test_bad_requests_do_not_disturb_it(file):
    keys = unlocked(file)
    for data in (b"\xff" * 4, wire.encode(b"\x00\x00"), wire.encode(b"")):
        with connected(file) as connection:
            connection.sendall(data)
            assert connection.recv(1) == b""
    assert refusal(keys.identity.sign_pair, bytes(wire.MAX_MESSAGE)) is Reason.TOO_LARGE
    assert keys.identity.sign_pair(bytes(3 << 20))


@pytest.mark.quick
def test_a_wrong_passphrase_or_time_unlocks_nothing(file, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "wrong")
    assert [run(["unlock", str(file), "--expires", each]) for each in ("1h", "never", "25h", "soon")] == [1, 2, 2, 2]
    assert calls.listed() == []


def test_a_folder_that_others_can_enter_is_not_used(file):
    unlocked(file)
    wire.folder().chmod(0o755)
    try:
        assert refusal(unlock, file, "owner", "ada", None) is Reason.PASSPHRASE
        assert refusal(calls.start, file, file.read_bytes(), WORDS, 60) is Reason.ROLE
    finally:
        wire.folder().chmod(0o700)


AS_NOBODY = """
import os, socket, sys
os.setuid(65534)
socket.socket(fileno=int(sys.argv[1])).connect(sys.argv[3])
socket.socket(fileno=int(sys.argv[2])).listen()
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_neither_end_talks_to_another_user(file):
    unlocked(file)
    place = wire.socket_for(file.read_bytes())
    for each in (file.parent, place.parent, place):
        each.chmod(0o777)
    theirs = place.with_name("theirs")
    with socket.socket(socket.AF_UNIX) as stranger, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(os.fspath(theirs))
        ends = stranger.fileno(), listener.fileno()
        subprocess.run([sys.executable, "-c", AS_NOBODY, *map(str, ends), place], pass_fds=ends, check=True)
        place.parent.chmod(0o700)
        with pytest.raises(ConnectionError):
            asked(stranger, b"describe")
        theirs.rename(place)
        assert refusal(unlock, file, "owner", "ada", None) is Reason.ROLE
        place.unlink()


def asked(connection, *request):
    wire.send(connection, *request)
    return wire.receive(connection)


@pytest.mark.parametrize("named", [False, True])
def test_lock_also_ends_the_keeper_of_a_session_without_a_runtime_folder(file, named, monkeypatch):
    with monkeypatch.context() as other_session:
        other_session.delenv("XDG_RUNTIME_DIR")
        unlocked(file)
        keeper = keeper_of(file)
    assert [each.name for each in calls.listed()] == ["ada"]
    assert run(["lock", *[str(file)] * named]) == 0
    wait_for_end(keeper)
    assert calls.listed() == []
