"""Raising a roster's oldest release: every later roster keeps it and the cluster's id, whichever command makes it."""

import json
import time

import pytest

from keyquorum.admin.rosters.editing import change_roster
from keyquorum.admin.rosters.minimum_version import older_nodes
from keyquorum.admin.rosters.rekeying import missing_signatures, next_roster
from keyquorum.cli import run
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import ROSTER_TYPE_3, peek_roster
from keyquorum_core.operators.succession import follow
from tests.support.custodian import PASSPHRASE, build_committee
from tests.support.legacy.committees import open_upgraded_committee
from tests.support.logs.documents import Cluster
from tests.support.logs.fetched_revocations import fetched, successor_of


@pytest.fixture
def committee(tmp_path):
    return build_committee(tmp_path)


def changed(committee, roster, **changes):
    now = int(time.time())
    return change_roster(roster, issued_at=now, expires_at=now + 99, signers=[committee.operator.identity], **changes)


def test_the_command_raises_it_with_a_warning_and_later_rosters_keep_the_id(committee, capsys, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    monkeypatch.chdir(committee.folder)
    line = "roster change roster.json --oldest-release 0.3 --operator-key olga.key.json --out next.json --json"
    assert run(line.split()) == 0
    printed = capsys.readouterr()
    assert "older than 0.3 cannot read this roster" in printed.err
    assert any(each.startswith("+ minimum cluster version: 0.3") for each in json.loads(printed.out)["changes"])
    raised = (committee.folder / "next.json").read_bytes()
    later = changed(committee, peek_roster(raised))
    card = (committee.directory(committee.ids[0]) / "card.json").read_bytes()
    made = next_roster(later.roster, card, None, [committee.operator.identity], int(time.time()))
    renewed = next_roster(later.roster, card, made.envelope, [], int(time.time()))
    assert missing_signatures(renewed) == 0
    newest = follow(committee.roster, [raised, later.envelope, renewed.envelope])
    assert (newest.payload_type, newest.cluster_id) == (ROSTER_TYPE_3, peek_roster(raised).digest)


@pytest.mark.parametrize(
    ("wanted", "reason"), [("0.1", Reason.ROSTER), ("0.3", Reason.ROSTER), ("0.5", Reason.MALFORMED)]
)
def test_it_cannot_be_lowered_or_unknown(committee, wanted, reason):
    first = changed(committee, committee.roster, oldest_release="0.3").roster
    raised = changed(committee, first, oldest_release="0.4").roster
    assert (raised.cluster_id, raised.is_at_least("0.4"), first.is_at_least("0.4")) == (first.digest, True, False)
    with pytest.raises(KeyquorumError) as caught:
        changed(committee, raised, oldest_release=wanted)
    assert caught.value.reason is reason


def test_older_and_silent_nodes_are_named():
    versions = {"a": "0.2.0", "b": "0.3.0", "c": "", "d": "0.10.1", "e": "1.0.0rc1"}
    assert older_nodes(versions, "0.3") == ["a (0.2.0)", "c (no answer)"]


@pytest.mark.slow
@pytest.mark.parametrize("first_roster", ["pinned", "stored", "unknown"])
def test_the_first_revocation_of_an_upgraded_cluster_builds_on_its_older_list(tmp_path, monkeypatch, first_roster):
    with open_upgraded_committee(tmp_path) as committee:
        first, now = committee.roster, committee.clock.now
    made = Bulletin("demo", "revocations", 1, now, now + 9999, Cluster.body_revoking("a" * 64))
    old = sign_bulletin(made, [committee.operator.identity])
    roster = first if first_roster == "pinned" else successor_of(first)
    known = {"stored": {"earlier": [first]}, "unknown": {"mark": first.digest}}.get(first_roster, {})
    assert fetched(monkeypatch, roster, old, **known).revocations.find("owner", "a" * 64)
