"""Promises: no erasure leaves seeds in a hardware module unnoticed, and no interrupted `change-lock` loses them."""

import ctypes
from contextlib import closing

import pytest

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_custodian.cli.sealing import change_lock
from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeeds
from keyquorum_custodian.keystore.store import Keystore
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Destroy, Make, derived
from tests.support.custodian import PASSPHRASE, THREE
from tests.support.outside.softhsm import MODULE, PIN, a_token, needs_softhsm

pytestmark = [pytest.mark.slow, needs_softhsm]
ME, SEEDS = "ch-1", "keyquorum seed ch-1"


@pytest.fixture
def token():
    with closing(Pkcs11Token.open(MODULE, PIN, a_token().label)) as opened:
        yield opened


@pytest.fixture
def committee(tmp_path):
    """Each custodian has two epochs with two seeds each."""
    with closing(found_committee(tmp_path, THREE, {"at_least": 2})) as built:
        config = built.directory(ME) / "custodian.toml"
        config.write_text(config.read_text().replace('pkcs11_module = ""', f'pkcs11_module = "{MODULE}"'))
        built.generate()
        Make.rotate(built, "key-1").activate()
        yield built


def lock_with(committee, token, scheme):
    reseal(committee.open(ME).keystore, TokenWrapping(token, scheme))


def restart_with_pin(committee):
    committee.close()
    committee.secrets[ME] = PIN
    committee.open_all()
    return committee.nodes[ME].keystore.token


def fail_to_move(committee, token):
    """The module is disconnected when it has all seeds."""

    def away(*_, **__):
        raise UnavailableError(Reason.UNAVAILABLE, "the token is away")

    def disconnect(_):
        patch.setattr(token.session, "call", away)
        away()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TokenSeeds, "require_stored", disconnect)
        with pytest.raises(UnavailableError):
            lock_with(committee, token, SealingScheme.PKCS11_SEEDS)
    assert len(token.seeds(SEEDS)) == 4


def interrupt_commit(patch):
    """Ctrl-C arrives while SQLite writes the new sealing record. Python raises it when the commit returns."""
    commit = Keystore._commit

    def interrupted(store):
        commit(store)
        if store.scheme is not SealingScheme.PASSPHRASE:
            patch.setattr(Keystore, "_commit", commit)
            raise KeyboardInterrupt

    patch.setattr(Keystore, "_commit", interrupted)


def test_a_receipt_is_true_although_the_module_has_ended_the_login(committee, token):
    lock_with(committee, token, SealingScheme.PKCS11_SEEDS)
    token = restart_with_pin(committee)
    destroy = Destroy(committee, "key-1", 1).approve()
    assert token.session.call(lambda session: ctypes.CDLL(MODULE).C_Logout(ctypes.c_ulong(session.handle))) == 0
    destroy.erase()
    token.session.renew()
    assert len(token.seeds(SEEDS)) == 2


def test_the_next_start_destroys_the_seeds_of_a_failed_move(committee, token):
    lock_with(committee, token, SealingScheme.PKCS11)
    fail_to_move(committee, token)
    token = restart_with_pin(committee)
    Destroy(committee, "key-1", 1).approve().erase()
    assert not token.seeds(SEEDS)
    derived(committee, 2)


@pytest.mark.parametrize(("scheme", "left"), [(SealingScheme.PKCS11, 0), (SealingScheme.PKCS11_SEEDS, 2)])
def test_a_custodian_without_a_login_warns_of_the_seeds_of_a_failed_move(committee, token, scheme, left):
    fail_to_move(committee, token)
    Destroy(committee, "key-1", 1).approve().erase()
    assert any(token.label in each for each in committee.nodes[ME].warnings())
    lock_with(committee, token, scheme)
    assert len(token.seeds(SEEDS)) == left
    assert not any(token.label in each for each in committee.nodes[ME].warnings())


def test_an_interrupted_move_keeps_the_seeds(committee, token, monkeypatch):
    before = derived(committee, 2)
    interrupt_commit(monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        lock_with(committee, token, SealingScheme.PKCS11_SEEDS)
    token.close()
    restart_with_pin(committee)
    assert derived(committee, 2) == before


def test_an_interrupted_change_does_not_call_the_valid_shares_void(committee, tmp_path, monkeypatch, capsys):
    committee.close()
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    monkeypatch.setattr("keyquorum_runtime.system.process.harden", lambda: None)
    interrupt_commit(monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        change_lock(committee.directory(ME), "slip39", shares="2/3", share_dir=tmp_path / "shares")
    assert "Only the new secret unlocks" in capsys.readouterr().err


@needs_softhsm
def test_a_clean_up_under_another_name_of_the_token_keeps_the_seeds(committee, token, monkeypatch):
    """A group of modules and each of its members have different names, but the same keys."""
    fail_to_move(committee, token)
    with monkeypatch.context() as patch:
        patch.setattr(token.session, "serial", "group")
        patch.setattr("keyquorum_custodian.keystore.sealing.token_session._serial", lambda _: "group")
        lock_with(committee, token, SealingScheme.PKCS11_SEEDS)
    with pytest.raises(StateError):
        lock_with(committee, token, SealingScheme.PKCS11)
    assert len(token.seeds(SEEDS)) == 4
