"""Promise: a custodian keeps what was reported as in force, and nothing that replaced keys have signed."""

from dataclasses import replace

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from tests.support.custodian import new_roster
from tests.support.keys.epochs import committee
from tests.support.logs.continuations import continue_real_log, show_false_log
from tests.support.logs.documents import cluster
from tests.support.logs.reported_revocations import is_in_force, keeping_after_loss, renew_unseen, revoke
from tests.support.scenes.transitions import next_roster, vouch

__all__ = ["cluster", "committee"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["late roster", "renewed keys"])
def test_a_new_custodian_keeps_what_was_reported_as_in_force(committee, monkeypatch, how):
    monkeypatch.setattr(AdminRequests, "approved", lambda *_: True)
    c = committee
    next_roster(c, add=("jp-1", "JP"), entered=how != "late roster")
    content = revoke(c)
    if how == "late roster":
        c.ledger.enter(c.roster_envelope)
    reported = is_in_force(c, content)
    if how == "renewed keys":
        renew_unseen(c, "jp-1")
    assert keeping_after_loss(c, content) >= set(c.ids) - (set() if reported else {"jp-1"})


def test_replaced_operators_cannot_forge_the_first_roster_with_its_keys(cluster, monkeypatch):
    c, before = cluster.committee, dict(cluster.committee.ledger.contents)
    false, old, first = cluster.change("revocations", cluster.body_revoking("b" * 64)), c.operator, c.roster
    c.close()
    c.operator = replace(old, identity=Identity.generate())
    new_roster(c)
    c.ledger.enter(replacing := sign_roster(c.roster, [old.identity, c.operator.identity]))
    for each in c.ids:
        (folder := c.directory(each) / "rosters").mkdir(exist_ok=True)
        (folder / f"{c.roster.version}.json").write_bytes(replacing)
        c.open(each, shown=False)
    assert not vouch(c)
    next_roster(c)
    next_roster(c, add=("jp-1", "JP"), entered=False)
    forged = replace(c.roster, version=first.version + 1, previous=first.digest, operators=first.operators)
    real = show_false_log(c, before, [sign_roster(forged, [old.identity]), false], "jp-1")
    assert c.nodes["jp-1"].changes.roster == forged
    assert not continue_real_log(c, real, monkeypatch, "jp-1").bulletins.known(REVOCATIONS).upcoming
