"""What a role does for its supervisor: readiness, reloads, and no second try of a refused PIN."""

import asyncio
import os
import signal
import socket
from types import SimpleNamespace

import pytest

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_custodian.cli import unattended
from keyquorum_custodian.keystore.sealing import token_session
from keyquorum_custodian.keystore.sealing.record import TokenKey
from keyquorum_custodian.keystore.sealing.refused_pins import PinMark, RememberedPinError
from keyquorum_gpu_worker.stopping import run_until_stopped
from keyquorum_runtime.system.supervisor import ConfigWatch

TOKEN = TokenKey("vault", "1234", bytes(16))


def test_only_a_changed_and_valid_file_is_reloaded_and_systemd_is_told(tmp_path, monkeypatch):
    def bad():
        raise MalformedError(Reason.MALFORMED, "two\nMAINPID=1")

    path = tmp_path / "role.toml"
    path.write_text("a = 1")
    watch = ConfigWatch(path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0keyquorum-{os.getpid()}")
        systemd.settimeout(60)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@keyquorum-{os.getpid()}")
        assert not watch.must_reload(bad)
        assert systemd.recv(999) == b"READY=1\nSTATUS=reloaded; role.toml is unchanged"
        path.write_text("a = 2")
        assert not watch.must_reload(bad)
        assert systemd.recv(999).count(b"\n") == 1
        assert watch.must_reload(lambda: None)


@pytest.mark.parametrize(("signals", "again"), [([signal.SIGHUP], True), ([signal.SIGHUP, signal.SIGTERM], False)])
def test_a_reload_lets_the_job_end_and_never_undoes_a_stop(signals, again):
    ended = []

    async def job():
        for each in signals:
            signal.raise_signal(each)
            await asyncio.sleep(0.02)
        ended.append(True)

    assert asyncio.run(run_until_stopped(job(), drain=lambda: True, seconds=600, reload=lambda: True)) is again
    assert ended


@pytest.mark.slow
def test_a_mark_stops_only_its_own_pin_and_token(tmp_path):
    wrong, right = (PinMark(tmp_path, TOKEN, pin) for pin in ("999999", "123456"))
    wrong.require_untried()
    wrong.refused(RefusedError(Reason.PASSPHRASE, "refused", actual="PinIncorrect"))
    right.require_untried()
    right.accepted()
    PinMark(tmp_path, TokenKey("vault", "5678", bytes(16)), "999999").require_untried()
    assert len((tmp_path / "refused-pins").read_text().strip().partition(":")[2]) == 3
    with pytest.raises(RememberedPinError) as caught:
        PinMark(tmp_path, TOKEN, "999999").require_untried()
    assert isinstance(caught.value, RefusedError)
    wrong.accepted()
    wrong.require_untried()


@pytest.mark.parametrize("answer", ["PinIncorrect", "PinLenRange", "PinLocked", "PinExpired", "UserPinNotInitialized"])
def test_only_a_wrong_pin_gets_a_mark(tmp_path, monkeypatch, answer):
    """A locked token refuses the right PIN too. A mark of that PIN would let a thief of the disk test guesses."""
    exceptions = pytest.importorskip("pkcs11.exceptions")

    def log_in(*arguments):
        with token_session._failures("the token"):
            raise getattr(exceptions, answer)

    monkeypatch.setattr(unattended.Pkcs11Token, "open", log_in)
    config = SimpleNamespace(pkcs11_module="module.so", directory=tmp_path / "custodian")
    with pytest.raises(RefusedError):
        unattended.token_wrapping(config, "pkcs11", "vault", "123456")
    assert bool((tmp_path / "refused-pins").read_text()) is (answer in ("PinIncorrect", "PinLenRange"))
