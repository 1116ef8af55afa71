"""Tests a PKCS#11 token that disappears, hangs, or computes wrong results."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing import token_session
from keyquorum_custodian.keystore.sealing.module_thread import ModuleThread
from keyquorum_custodian.keystore.sealing.record import SealingRecord, SealingScheme, TokenKey
from keyquorum_custodian.keystore.sealing.schemes import PassphraseWrapping, TokenWrapping, unwrap
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.store import Keystore
from tests.support.outside.softhsm import MODULE, PIN, SoftToken, a_token, needs_softhsm

pytestmark = [
    pytest.mark.slow,
    needs_softhsm,
    # python-pkcs11 ends a search when it is garbage, and complains if the session is gone by then.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
KEY_ID = bytes(range(16))
SEED = bytes(range(32))
SEALED = "keyquorum keystore ch-1"


@pytest.fixture(scope="module")
def soft() -> SoftToken:
    return a_token()


@pytest.fixture
def token(soft: SoftToken) -> Iterator[Pkcs11Token]:
    opened = Pkcs11Token.open(MODULE, PIN, soft.label)
    opened.put_seed(KEY_ID, "seed", SEED)
    yield opened
    opened.session._refused, opened.session._tried_at = "", -10.0
    opened.destroy(KEY_ID)
    opened.close()


def lose_sessions() -> None:
    """What a restart of the module's server does to its clients."""
    ModuleThread.of(MODULE).call(lambda: token_session._restart(MODULE))


def test_a_lost_login_is_renewed_without_the_caller_noticing(token: Pkcs11Token) -> None:
    before = token.mac(KEY_ID, b"message")
    lose_sessions()
    assert token.mac(KEY_ID, b"message") == before
    lose_sessions()
    assert token.seeds("seed") == {KEY_ID}
    assert token.session.problem is None


def test_a_token_that_is_away_is_said_and_used_again(token: Pkcs11Token, monkeypatch: pytest.MonkeyPatch) -> None:
    before = token.mac(KEY_ID, b"message")
    label, token.session.label = token.session.label, "taken out"
    lose_sessions()
    with pytest.raises(UnavailableError, match="was not found"):
        token.mac(KEY_ID, b"message")
    with pytest.raises(UnavailableError, match="not available"):  # not every request waits for another attempt
        token.mac(KEY_ID, b"message")
    assert isinstance(token.session.problem, UnavailableError)
    token.session.label = label
    monkeypatch.setattr(token_session, "_PAUSE_SECONDS", 0.0)
    assert token.mac(KEY_ID, b"message") == before
    assert token.session.problem is None


def test_a_pin_that_was_refused_is_not_tried_again(token: Pkcs11Token, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []
    real = token_session.TokenSession._log_in

    def log_in(self: token_session.TokenSession) -> None:
        attempts.append(self._pin)
        real(self)

    monkeypatch.setattr(token_session.TokenSession, "_log_in", log_in)
    monkeypatch.setattr(token_session, "_PAUSE_SECONDS", 0.0)
    token.session._pin = "another one"
    lose_sessions()
    for _ in range(3):
        with pytest.raises(RefusedError) as caught:
            token.mac(KEY_ID, b"message")
        assert caught.value.reason is Reason.PASSPHRASE
        assert "another one" not in str(caught.value)
    assert attempts == ["another one"]
    token.session._pin = PIN


async def test_a_module_that_hangs_delays_only_its_callers_until_their_deadline(token: Pkcs11Token) -> None:
    before, answer = token.mac(KEY_ID, b"message"), threading.Event()
    thread = ModuleThread.of(MODULE)
    with pytest.raises(UnavailableError) as first:
        await thread.ask(answer.wait, seconds=0.05)
    assert first.value.reason is Reason.TIMEOUT
    await asyncio.sleep(0.1)  # the thread counts its deadline from its own start, which can be later than the caller's
    with pytest.raises(UnavailableError, match="does not answer"):  # at once: it does not wait for its own deadline
        thread.call(lambda: None, seconds=3600)
    answer.set()
    while True:
        try:
            assert token.mac(KEY_ID, b"message") == before
            break
        except UnavailableError:
            await asyncio.sleep(0.01)


def keystore(path: Path, sealing: PassphraseWrapping | TokenWrapping) -> Keystore:
    keys = Identity.generate(), RecipientKey.generate(), Cosigner.generate("demo/ch-1")
    return Keystore.create(path, "ch-1", *keys, sealing)


def test_a_token_that_does_not_open_what_it_sealed_changes_nothing(
    tmp_path: Path, token: Pkcs11Token, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = keystore(tmp_path / "k.db", PassphraseWrapping("old", 1, 8 << 10))
    before = store.identity().seeds()
    with monkeypatch.context() as patched:
        patched.setattr(Pkcs11Token, "mac", lambda self, key_id, message: os.urandom(32))
        with pytest.raises(UnavailableError, match="nothing was changed") as caught:
            reseal(store, TokenWrapping(token, SealingScheme.PKCS11))
    assert caught.value.reason is Reason.UNSUPPORTED
    with monkeypatch.context() as patched:
        patched.setattr(token_session.TokenSession, "mechanisms", lambda self: set())
        with pytest.raises(UnavailableError, match="CKM_SHA256_HMAC"):
            reseal(store, TokenWrapping(token, SealingScheme.PKCS11))
    assert token.seeds(SEALED) == set()
    store.close()
    store = Keystore.open(tmp_path / "k.db", "old")
    assert store.identity().seeds() == before
    store.close()


def test_a_record_of_the_first_release_opens(soft: SoftToken) -> None:
    """The token itself encrypted it, with CKM_AES_GCM."""
    from pkcs11 import Attribute, GCMParams, KeyType, Mechanism

    opened, key_id, kek = Pkcs11Token.open(MODULE, PIN, soft.label), b"\x07" * 16, os.urandom(32)
    record = SealingRecord(SealingScheme.PKCS11, "ch-1", TokenKey(soft.label, opened.serial, key_id), bytes(range(12)))

    def seal(session: object) -> bytes:
        key = session.generate_key(  # type: ignore[attr-defined]
            KeyType.AES, 256, id=key_id, label=SEALED, store=True, template={Attribute.EXTRACTABLE: False}
        )
        parameters = GCMParams(record.nonce, record.associated_data(), 128)
        return bytes(key.encrypt(kek, mechanism=Mechanism.AES_GCM, mechanism_param=parameters))

    sealed = replace(record, ciphertext=opened.session.call(seal))
    opened.close()
    found = unwrap(sealed.to_bytes(), "ch-1", PIN, MODULE)
    assert found.kek == kek
    assert found.token is not None
    found.token.close()
    with pytest.raises(KeyquorumError) as caught:
        unwrap(replace(sealed, ciphertext=bytes(48)).to_bytes(), "ch-1", PIN, MODULE)
    assert caught.value.reason is Reason.UNSEAL
