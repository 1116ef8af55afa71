"""Custodians whose seeds are in a hardware token."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from tests.support.bed.clock import Clock
from tests.support.bed.committee import committee_with_key
from tests.support.custodian import PASSPHRASE, THREE, Committee, custodian_command
from tests.support.outside.softhsm import MODULE, PIN, SoftToken, a_token

ME = "ch-1"


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def token() -> SoftToken:
    return a_token()


@pytest.fixture
def custodians() -> tuple[tuple[str, str], ...]:
    return THREE


@pytest.fixture
def committee(
    tmp_path: Path, token: SoftToken, clock: Clock, custodians: tuple[tuple[str, str], ...]
) -> Iterator[Committee]:
    """Epoch 1 was made before; then ``ME`` moved its seeds into the token, by the command."""
    built = committee_with_key(tmp_path, custodians, {"at_least": 2}, clock=clock, policy=KeyPolicy(retain_seconds=600))
    built.close()
    folder = built.directory(ME)
    config = (folder / "custodian.toml").read_text().replace('pkcs11_module = ""', f'pkcs11_module = "{MODULE}"')
    (folder / "custodian.toml").write_text(config)
    pin = tmp_path / "pin"
    pin.write_text(PIN + "\n")
    pin.chmod(0o600)
    arguments = ["--dir", str(folder), "--to", "pkcs11-seeds", "--token", token.label, "--pin-file", str(pin)]
    done = custodian_command("change-lock", *arguments, KEYQUORUM_PASSPHRASE=PASSPHRASE)
    assert done.returncode == 0, done.stderr
    built.secrets[ME] = PIN
    yield built
    built.close()
