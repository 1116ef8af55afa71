"""Tests ``keyquorum witness``, a witness that is not a custodian, as a process and as a class."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from keyquorum.cluster.ledger.own_witness import STATE, VKEY, OwnWitness, create_witness, open_witness, parse_log_keys
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.add_checkpoint import AddCheckpoint
from keyquorum_core.ledger.cosignatures import witnessed
from keyquorum_core.ledger.log_keys import LogSigner, SignedCheckpoint, origin_digest
from keyquorum_core.ledger.notes import SignedNote, parse_note, parse_signature_lines
from keyquorum_core.ledger.witness_keys import WitnessKeys
from tests.support.ledger import MemoryLog

pytestmark = pytest.mark.slow

NOW = 1_800_000_000
NAME = "witness.example/w1"
SECRET = "only for tests"


def clock() -> float:
    return NOW


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    create_witness(tmp_path / "w", NAME, SECRET)
    return tmp_path / "w"


@pytest.fixture
def log() -> MemoryLog:
    made = MemoryLog(LogSigner.generate("demo/ledger"), clock)
    made.fill(5)
    return made


@contextmanager
def opened(folder: Path, *logs: MemoryLog) -> Iterator[OwnWitness]:
    with open_witness(folder, SECRET, [parse_log_keys(each.signer.keys.encode()) for each in logs], clock) as witness:
        yield witness


def ask(witness: OwnWitness, log: MemoryLog, old: int, size: int = -1) -> None:
    signed = log.checkpoint(size)
    lines = witness.cosign(old, log.consistency(old, signed.checkpoint.size), signed.encode())
    assert vouches(signed, SignedNote(signed.note.text, tuple(lines)), witness.witness_key)


def vouches(signed: SignedCheckpoint, note: SignedNote, keys: WitnessKeys) -> bool:
    return bool(witnessed(note, signed.checkpoint, {NAME: keys.pair}, now=NOW, oldest=NOW).current)


def reason(call: object, *arguments: object) -> Reason:
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments)  # type: ignore[operator]
    return caught.value.reason


def test_it_cosigns_one_history_of_each_log_across_restarts(folder: Path, log: MemoryLog) -> None:
    other = MemoryLog(LogSigner.generate("other.example"), clock)
    other.fill(2)
    with opened(folder, log, other) as witness:
        ask(witness, log, 0)
        ask(witness, other, 0)
    fork = log.fork(4)
    with opened(folder, log) as witness:
        assert witness.sizes == {"demo/ledger": 5}
        assert reason(ask, witness, fork, 5) is Reason.LEDGER_FORK
        fork.fill(3)
        assert reason(ask, witness, fork, 5) is Reason.LEDGER_PROOF
        assert reason(ask, witness, fork, 0) is Reason.LEDGER_CONFLICT
        assert reason(ask, witness, other, 2) is Reason.LEDGER_ORIGIN, "known, but not asked for now"
        log.fill(3)
        ask(witness, log, 5)
    with opened(folder, log, other) as witness:
        assert witness.sizes == {"demo/ledger": 8, "other.example": 2}


def test_a_disk_that_fails_means_no_signature(folder: Path, log: MemoryLog, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(folder, log) as witness:
        monkeypatch.setattr("os.fsync", lambda handle: (_ for _ in ()).throw(OSError(28, "no space")))
        assert reason(ask, witness, log, 0) is Reason.STORAGE
        monkeypatch.undo()
        assert witness.sizes == {"demo/ledger": 0}
        ask(witness, log, 0)


def test_its_folder_is_for_one_process_one_passphrase_and_the_keys_it_knows(folder: Path, log: MemoryLog) -> None:
    def enter(*logs: MemoryLog, secret: str = SECRET) -> None:
        with open_witness(folder, secret, [parse_log_keys(each.signer.keys.encode()) for each in logs]):
            pass

    with opened(folder, log) as witness:
        ask(witness, log, 0)
        assert reason(enter, log) is Reason.STATE
    same_origin = MemoryLog(LogSigner.generate("demo/ledger"), clock)
    assert reason(enter, same_origin) is Reason.LEDGER_ORIGIN
    assert reason(lambda: enter(log, secret="another")) is Reason.PASSPHRASE
    assert reason(create_witness, folder, NAME, SECRET) is Reason.EXISTS
    (folder / STATE).unlink()
    assert reason(enter, log) is Reason.NOT_FOUND, "it never begins with an empty memory by itself"


def test_a_log_with_one_key_will_do(folder: Path, log: MemoryLog) -> None:
    """Public logs have only one key."""
    keys = (log.signer.keys.ed25519,)
    with open_witness(folder, SECRET, [keys], clock) as witness:
        signed = log.checkpoint()
        alone = SignedNote(signed.note.text, signed.note.signatures[:1])
        assert len(witness.cosign(0, (), alone.encode())) == 2
        assert reason(witness.cosign, 5, (), SignedNote(alone.text, signed.note.signatures[1:]).encode()) is (
            Reason.SIGNATURE_MISSING
        )


def test_the_command_serves_it_over_http(tmp_path: Path, log: MemoryLog) -> None:
    vkey = tmp_path / "log.vkey"
    vkey.write_text(log.signer.keys.encode() + "\n")
    environment = {**os.environ, "KEYQUORUM_PASSPHRASE": SECRET}
    command = [sys.executable, "-c", "from keyquorum.cli import main; main()", "witness"]
    made = subprocess.run(
        [*command, "create", NAME, "--dir", str(tmp_path / "w")], env=environment, capture_output=True, check=True
    )
    keys = WitnessKeys.parse(made.stdout.decode().strip())
    assert (tmp_path / "w" / VKEY).read_text().strip() == keys.encode()
    arguments = ["serve", "--dir", str(tmp_path / "w"), "--log", str(vkey), "--listen", "127.0.0.1:0"]
    with subprocess.Popen([*command, *arguments], env=environment, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            url = f"http://{json.loads(process.stdout.readline())['address']}"
            signed = log.checkpoint()
            body = AddCheckpoint(0, (), signed.encode()).encode()
            with httpx.Client(base_url=url, trust_env=False) as client:
                path = f"/{origin_digest('demo/ledger')}/checkpoint"
                assert client.get(path).status_code == 404
                answer = client.post("/add-checkpoint", content=body)
                assert answer.status_code == 200
                seen = SignedNote(signed.note.text, parse_signature_lines(answer.content))
                assert {line.key_id for line in seen.signatures} == {key.key_id for key in keys.pair}
                assert client.post("/add-checkpoint", content=body).text == "5\n"
                shown = parse_note(client.get(path).content)
                assert [line.name for line in shown.signatures] == ["demo/ledger"] * 2 + [NAME] * 2
        finally:
            process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0
