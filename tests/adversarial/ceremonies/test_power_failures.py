"""A rotation waits for the disk only before a signature. A power failure then loses nothing that anyone relies on."""

from __future__ import annotations

import pytest

from keyquorum_core.errors import Reason
from keyquorum_custodian.keystore.database import Vault
from tests.adversarial.ceremonies.test_unsigned_rotations import ME, Unsigned
from tests.support.ceremonies import Make, derived, refused
from tests.support.scenes.changes import enter, let_ledger_decide, show
from tests.support.scenes.promises import open_committee


@pytest.fixture
def committee(tmp_path):
    with open_committee(tmp_path, 3) as (committee, _):
        let_ledger_decide(committee)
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
        committee.open(ME)

    monkeypatch.setattr(Vault, "_commit", committed)
    committee.open(ME).keystore.make_durable()
    return cut


def test_answers_without_signatures_can_be_lost_and_use_up_no_number(committee, cut_power):
    make = Unsigned.rotate(committee, "key-1").deliver()
    cut_power()
    refused(Reason.NOT_FOUND, make.confirm_one, ME)
    make.cancel()
    assert Unsigned.rotate(committee, "key-1").confirm().plan.epoch == make.plan.epoch


@pytest.mark.parametrize("step", ["propose", "share", "deliver"])
def test_an_answer_that_was_signed_on_request_is_never_lost(committee, cut_power, step):
    make = getattr(Unsigned.rotate(committee, "key-1"), step)()
    getattr(Make(committee, make.plan), step)()
    stored = committee.open(ME).keystore.answer(make.id, step)
    cut_power()
    assert committee.open(ME).keystore.answer(make.id, step) == stored is not None


def test_the_seeds_of_a_signed_certificate_are_never_lost(committee, cut_power):
    make = Unsigned.rotate(committee, "key-1").confirm()
    cut_power()
    assert committee.open(ME).keystore.signed_epoch("key-1") == 2
    enter(committee, make.certificate)
    assert derived(committee, 2) != derived(committee, 1)


def test_a_lost_activation_is_repeated(committee, cut_power):
    enter(committee, Unsigned.rotate(committee, "key-1").confirm().certificate)
    before = derived(committee, 2)
    cut_power()
    show(committee)
    assert [row.state for row in committee.open(ME).keystore.epochs("key-1")] == ["retired", "active"]
    assert derived(committee, 2) == before
