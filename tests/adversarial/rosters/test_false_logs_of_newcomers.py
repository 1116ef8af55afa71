"""Promise: what a new or restored custodian reads in a false log has no effect in the next one."""

from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.revocations import REVOCATIONS
from tests.support.ceremonies import Make, refused
from tests.support.custodian import new_roster
from tests.support.keys.epochs import committee, epochs
from tests.support.logs import continuations as test_refused_logs
from tests.support.logs.continuations import continue_real_log, last, show_false_log
from tests.support.logs.documents import cluster
from tests.support.scenes.restoring import back_up_without_changes, wreck_and_restore
from tests.support.scenes.transitions import approve, continue_log, enter_offers, next_roster, serving, vouch

__all__ = ["cluster", "committee"]
pytestmark = pytest.mark.slow


def test_a_restored_custodian_keeps_no_import_of_replaced_keys(committee, monkeypatch):
    c, before = committee, dict(committee.ledger.contents)
    enter_offers(c, *c.ids)
    monkeypatch.setattr(test_refused_logs, "certificate_of", lambda *_: (b"", SimpleNamespace(digest="f" * 64)))
    lists = test_refused_logs.false_lists(c, 1)
    wreck_and_restore(c, "ch-1", back_up_without_changes(c, "ch-1"))
    real = show_false_log(c, before, lists)
    approve(c.nodes["ch-1"], "restore")
    node = continue_real_log(c, real, monkeypatch)
    node.older_epochs.require_confirmed(node.epochs.active("key-1", 1))
    assert not node.decisions.warnings()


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


@pytest.mark.quick
def test_a_false_log_puts_no_withheld_document_in_force_at_a_restored_custodian(cluster, monkeypatch):
    c, before = cluster.committee, dict(cluster.committee.ledger.contents)
    body = peek_bulletin(cluster.node.bulletins.last_envelope(REFERENCE_VALUES)).body
    withheld = cluster.change(REFERENCE_VALUES.name, body)
    wreck_and_restore(c, "ch-1", back_up_without_changes(c, "ch-1"))
    real = show_false_log(c, before, [withheld])
    approve(node := c.nodes["ch-1"], "restore")
    with suppress(KeyquorumError):
        node.restoration.vouch(node.restoration.challenge()[0], [], [withheld])
    node = continue_real_log(c, real, monkeypatch)
    assert node.changes.index_of(peek_bulletin(withheld).digest) is None
    refused(Reason.LEDGER_UNWITNESSED, node.bulletins.get, REFERENCE_VALUES)
    c.ledger.enter(cluster.change(REFERENCE_VALUES.name, body))
    vouch(c)
    node.bulletins.get(REFERENCE_VALUES)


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
