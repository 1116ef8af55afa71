"""Promise: what a new or restored custodian reads in a false log has no effect in the next one."""

from contextlib import suppress
from dataclasses import replace

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.revocations import REVOCATIONS
from tests.support.ceremonies import Make
from tests.support.custodian import new_roster
from tests.support.keys.epochs import committee, epochs
from tests.support.logs.continuations import continue_real_log, last, show_false_log
from tests.support.logs.documents import cluster
from tests.support.scenes.restoring import back_up_without_changes, wreck_and_restore
from tests.support.scenes.transitions import approve, continue_log, next_roster, serving, vouch
from tests.support.vendor import inventory_json

__all__ = ["cluster", "committee"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("signer", ["replaced", "present"])
def test_a_new_custodian_keeps_only_the_revocations_of_present_operators(cluster, monkeypatch, signer):
    c, before = cluster.committee, dict(cluster.committee.ledger.contents)
    body, old = cluster.body_revoking("b" * 64), c.operator
    contents = [cluster.change("revocations", body)]
    c.close()
    c.operator = replace(old, identity=Identity.generate())
    new_roster(c)
    c.ledger.enter(replacing := sign_roster(c.roster, [old.identity, c.operator.identity]))
    for each in c.ids:
        (folder := c.directory(each) / "rosters").mkdir(exist_ok=True)
        (folder / f"{c.roster.version}.json").write_bytes(replacing)
        c.open(each, shown=False)
    assert not vouch(c)
    c.close()
    next_roster(c, add=("jp-1", "JP"), entered=False)
    contents += [replacing, c.roster_envelope]
    if signer == "present":
        contents = [*contents[1:], cluster.change("revocations", body)]
    node = continue_real_log(c, show_false_log(c, before, contents, "jp-1"), monkeypatch, "jp-1")
    assert bool(node.bulletins.known(REVOCATIONS).upcoming) is (signer == "present")


def test_a_withheld_document_from_a_false_log_brings_back_no_machine_at_a_restored_custodian(cluster, monkeypatch):
    c, without = cluster.committee, inventory_json()
    without["machines"][0]["hardware"].update({"sev-snp": ["02" * 64]})
    cluster.enter(removal := cluster.change("inventory", without))
    before, withheld = dict(c.ledger.contents), cluster.change("inventory", inventory_json(), after=removal)
    wreck_and_restore(c, "ch-1", back_up_without_changes(c, "ch-1"))
    real = show_false_log(c, before, [withheld])
    approve(node := c.nodes["ch-1"], "restore")
    with suppress(KeyquorumError):
        node.restoration.vouch(node.restoration.challenge()[0], [], [withheld])
    assert node.bulletins.digest("inventory") == peek_bulletin(withheld).digest
    cluster.node = continue_real_log(c, real, monkeypatch)
    assert cluster.ask() is None
    assert cluster.ask(worker=True) is not None
    cluster.review.choose("automatic")
    cluster.enter(cluster.change("inventory", inventory_json(), after=removal))
    assert cluster.ask(worker=True) is None


@pytest.mark.parametrize("restarts", [False, True])
def test_an_error_at_acceptance_loses_no_restriction(committee, monkeypatch, restarts):
    def fail(*_):
        raise UnavailableError(Reason.STORAGE, "the disk is full")

    c = committee
    certificate = Make.rotate(c, "key-1").confirm().certificate
    continue_log(c, last(c.ledger), c.ledger.contents, entered=False)
    c.ledger.enter(certificate)
    with monkeypatch.context() as patch:
        patch.setattr(type(c.nodes["ch-1"].keystore), "retire_epochs", fail)
        assert vouch(c, ["ch-1"])
        assert not serving(c, ["ch-1"])
    if restarts:
        c.close()
    c.open("ch-1", shown=False).reader.require_complete()
    assert epochs(c) == [(1, "retired")]
