"""Tests a custodian with hardware modules that are full, or that lack a part of PKCS#11."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.store import open_keystore
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Destroy, Make, derived
from tests.support.custodian import PASSPHRASE, THREE, Committee, custodian_command
from tests.support.keys.tokens import ME, Clock, clock
from tests.support.outside.limited_module import Limit, LimitedModule
from tests.support.outside.softhsm import PIN, SoftToken, needs_softhsm, token_in

__all__ = ["clock"]

pytestmark = [
    pytest.mark.slow,
    needs_softhsm,
    pytest.mark.skipif(shutil.which("gcc") is None, reason="gcc is not installed"),
]
SEEDS = f"keyquorum seed {ME}"
YUBIHSM = (Limit.NO_DIGEST_KEY, Limit.NO_KEY_TYPE)


@pytest.fixture
def token(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> SoftToken:
    created = token_in(tmp_path_factory.mktemp("token"))
    monkeypatch.setenv("SOFTHSM2_CONF", created.environment["SOFTHSM2_CONF"])
    return created


@pytest.fixture
def module(tmp_path_factory: pytest.TempPathFactory, token: SoftToken) -> LimitedModule:
    return LimitedModule.build(tmp_path_factory.mktemp("module"))


@pytest.fixture
def committee(tmp_path: Path, clock: Clock, module: LimitedModule) -> Iterator[Committee]:
    """A cluster without keys. ``ME`` is configured for the module, but still uses a passphrase."""
    built = found_committee(tmp_path, THREE, {"at_least": 2}, clock=clock)
    built.close()
    config = built.directory(ME) / "custodian.toml"
    config.write_text(config.read_text().replace('pkcs11_module = ""', f'pkcs11_module = "{module.path}"'))
    yield built
    built.close()


def change_lock(committee: Committee, module: LimitedModule, token: SoftToken, scheme: SealingScheme) -> None:
    store = open_keystore(load_config(committee.directory(ME)), PASSPHRASE)
    opened = Pkcs11Token.open(module.path, PIN, token.label)
    try:
        reseal(store, TokenWrapping(opened, scheme))
    finally:
        store.close()
        opened.close()
    committee.secrets[ME] = PIN


def seeds_in_module(committee: Committee) -> set[bytes]:
    opened = committee.open(ME).keystore.token
    assert opened is not None
    return opened.seeds(SEEDS)


@pytest.mark.parametrize("limit", [Limit.FULL, Limit.ONE_OBJECT_LEFT])
def test_a_custodian_with_a_full_module_starts_serves_and_makes_room(committee, module, token, clock, limit) -> None:
    change_lock(committee, module, token, SealingScheme.PKCS11_SEEDS)
    committee.generate(policy=KeyPolicy(retain_seconds=600))
    Make.rotate(committee, "key-1").activate()
    before, stored = derived(committee, 2), seeds_in_module(committee)
    committee.close()

    module.limit(limit)
    committee.open_all()
    assert derived(committee, 2) == before
    rotation = Make.rotate(committee, "key-1").share()
    with pytest.raises(UnavailableError, match=r"is full.*erase epochs") as caught:
        rotation.deliver_one(ME)
    assert caught.value.reason is Reason.STORAGE
    assert seeds_in_module(committee) == stored
    assert committee.open(ME).keystore.problem is None
    rotation.cancel()

    clock.now += 700
    erasure = Destroy(committee, "key-1", 1)
    erasure.approve()
    erasure.erase()
    assert len(seeds_in_module(committee)) == len(stored) - 2
    module.limit()
    Make.rotate(committee, "key-1").activate()
    assert derived(committee, 3) != before


def test_a_failed_import_spares_other_keys_without_their_id(module, token) -> None:
    opened = Pkcs11Token.open(module.path, PIN, token.label)
    try:
        opened.put_seed(b"id", SEEDS, b"\x01" * 32)
        module.limit(Limit.ONE_OBJECT_LEFT)
        with pytest.raises(UnavailableError, match="is full"):
            opened.put_seed(bytes(32), SEEDS, b"\x02" * 32)
        assert opened.seeds(SEEDS) == {b"id"}
    finally:
        opened.close()


def test_a_module_with_the_limits_of_a_yubihsm_holds_seeds_but_does_not_rotate(committee, module, token) -> None:
    module.limit(*YUBIHSM)
    change_lock(committee, module, token, SealingScheme.PKCS11_SEEDS)
    committee.generate()
    before = derived(committee, 1)
    with pytest.raises(StateError, match="cannot hash its keys"):
        Make.rotate(committee, "key-1").propose_one(ME)
    committee.close()
    module.limit(*YUBIHSM, Limit.FULL)
    committee.open_all()
    assert derived(committee, 1) == before


def test_the_scheme_pkcs11_needs_nothing_that_these_modules_lack(committee, module, token) -> None:
    module.limit(*YUBIHSM, Limit.NO_IMPORT)
    change_lock(committee, module, token, SealingScheme.PKCS11)
    committee.generate()
    committee.close()
    module.limit(*Limit)
    committee.open_all()
    Make.rotate(committee, "key-1").activate()
    assert derived(committee, 2) != derived(committee, 1)


def test_a_change_to_a_module_that_imports_no_keys_is_refused_without_any_seed(committee, module, token) -> None:
    module.limit(Limit.NO_IMPORT)
    with pytest.raises(UnavailableError, match="does not accept seeds"):
        change_lock(committee, module, token, SealingScheme.PKCS11_SEEDS)
    assert committee.open(ME).keystore.token is None


@pytest.mark.parametrize(
    ("scheme", "limit", "message"),
    [("pkcs11-seeds", Limit.NO_IMPORT, "Use the scheme pkcs11"), ("pkcs11", Limit.FULL, "is full")],
)
def test_a_refused_init_leaves_no_key_in_the_module(tmp_path, module, token, scheme, limit, message) -> None:
    pin = tmp_path / "pin"
    pin.write_text(PIN + "\n")
    pin.chmod(0o600)
    module.limit(limit)
    done = custodian_command(
        *("init", "--dir", str(tmp_path / ME), "--id", ME, "--jurisdiction", "CH", "--cluster", "demo"),
        *("--listen", "127.0.0.1:7443", "--lock", scheme, "--module", module.path, "--token", token.label),
        *("--pin-file", str(pin)),
        **token.environment,
    )
    assert done.returncode != 0
    assert message in " ".join(done.stderr.split())
    opened = Pkcs11Token.open(module.path, PIN, token.label)
    try:
        assert opened.session.call(lambda session: list(session.get_objects())) == []
    finally:
        opened.close()
