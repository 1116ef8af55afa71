"""A rotation waits for the disk before each signature. A power failure then loses nothing that anyone relies on."""

from __future__ import annotations

import pytest

from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason
from keyquorum_custodian.keystore.database import Vault
from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from tests.support.ceremonies import Make, derived, refused
from tests.support.logs.continuations import GRANT, withdrawal
from tests.support.outside.softhsm import MODULE, PIN, a_token, needs_softhsm
from tests.support.scenes.changes import enter, show
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow

ME = "ch-1"


@pytest.fixture
def committee(tmp_path):
    with open_committee(tmp_path, 3) as (committee, _):
        yield committee


@pytest.fixture
def cut_power(committee, monkeypatch):
    """Returns a function that restarts one custodian with only what it had waited for before it got epoch 2."""
    folder, commit, on_disk = committee.directory(ME), Vault._commit, {}

    def committed(self):
        commit(self)
        if self._synchronous == "FULL" and self.path.parent == folder and self.epoch("key-1", 2) is None:
            on_disk.clear()
            on_disk.update({path: path.read_bytes() for path in folder.glob("keystore.db*")})

    def cut():
        committee.nodes.pop(ME).close()
        for path in folder.glob("keystore.db*"):
            path.unlink()
        for path, data in on_disk.items():
            path.write_bytes(data)
        committee.open(ME, shown=False)

    monkeypatch.setattr(Vault, "_commit", committed)
    with committee.open(ME).keystore.transaction():
        pass  # the first state on the disk
    return cut


@pytest.mark.sampled(1)
@pytest.mark.parametrize("step", ["propose", "share", "deliver"])
def test_a_signed_answer_is_never_lost(committee, cut_power, step):
    make = getattr(Make.rotate(committee, "key-1"), step)()
    stored = committee.open(ME).keystore.answer(make.id, step)
    cut_power()
    assert committee.open(ME).keystore.answer(make.id, step) == stored is not None


def test_the_seeds_of_a_signed_certificate_are_never_lost(committee, cut_power):
    make = Make.rotate(committee, "key-1").confirm()
    cut_power()
    assert committee.open(ME).keystore.signed_epoch("key-1") == 2
    enter(committee, make.certificate)
    assert derived(committee, 2) != derived(committee, 1)


@pytest.mark.parametrize("cancelled", [False, True])
def test_a_lost_activation_is_repeated(committee, cut_power, cancelled):
    make = Make.rotate(committee, "key-1").confirm()
    enter(committee, make.certificate)
    before = derived(committee, 2)
    cut_power()
    assert committee.open(ME).keystore.epoch("key-1", 2) is None
    if cancelled:
        committee.open(ME).ceremonies.cancel(make.id)
    committee.open(ME).reader.require_current(int(committee.clock()))  # the decision is on its disk
    assert [row.state for row in committee.open(ME).keystore.epochs("key-1")] == ["retired", "active"]
    assert derived(committee, 2) == before


@pytest.mark.quick
def test_a_lost_certificate_does_not_bring_the_earlier_epoch_back(committee, cut_power):
    make = Make.rotate(committee, "key-1").confirm()
    committee.ledger.enter(make.certificate)
    witness = committee.open(ME).witness
    witness.update(committee.ledger.update(witness.size))
    cut_power()
    node = committee.open(ME)
    assert node.keystore.epoch("key-1", 2) is None
    # The coordinator shows it nothing more, and cancels the ceremony.
    refused(Reason.LEDGER_UNWITNESSED, node.reader.require_current, int(committee.clock()))
    node.ceremonies.cancel(make.id)
    show(committee)
    assert [row.state for row in node.keystore.epochs("key-1")] == ["retired", "active"]
    assert derived(committee, 2) != derived(committee, 1)


def test_a_revocation_that_was_read_survives_without_its_decision(committee, cut_power):
    committee.ledger.enter(change := withdrawal(committee, ends=(GRANT,)))
    witness = committee.open(ME).witness
    witness.update(committee.ledger.update(witness.size))
    cut_power()
    assert committee.open(ME).changes.index_of(name_of(change).digest) is not None


@needs_softhsm
def test_a_token_keeps_no_seeds_of_a_lost_ceremony(committee, cut_power):
    def in_token():
        return committee.open(ME).keystore.token.seeds(f"keyquorum seed {ME}")

    config = committee.directory(ME) / "custodian.toml"
    config.write_text(config.read_text().replace('pkcs11_module = ""', f'pkcs11_module = "{MODULE}"'))
    reseal(
        committee.open(ME).keystore,
        TokenWrapping(Pkcs11Token.open(MODULE, PIN, a_token().label), SealingScheme.PKCS11_SEEDS),
    )
    committee.secrets[ME] = PIN
    before = in_token()
    make = Make.rotate(committee, "key-1").deliver()
    assert in_token() > before
    cut_power()
    make.cancel()
    assert in_token() == before
