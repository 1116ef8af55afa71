"""A cluster that is set up with the commands of docs/install.md, and then changed only through the inbox."""

import json
import os
import re
import secrets
import signal
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

import keyquorum
from keyquorum.admin.inbox import Inbox
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster
from scripts.rehearse_install import MAX_COMMANDS, Party, Rehearsal, read_steps

pytestmark = pytest.mark.timeout(900)
soak = pytest.mark.skipif(not os.environ.get("KEYQUORUM_SOAK"), reason="slow; set KEYQUORUM_SOAK")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    names = [*read_steps(), "jp-1", "ueli"]
    parties = {name: Party(tmp_path_factory.mktemp(name), Path(sys.executable).parent) for name in names}
    rehearsal = Rehearsal(parties, f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}.")
    try:
        assert rehearsal.play() <= MAX_COMMANDS
        yield rehearsal
    finally:
        rehearsal.close()
        for party in parties.values():
            (party.home / "screen.txt").write_text(party.screen)


def opened(cluster, name, how=keyquorum.connect):
    party = cluster.parties[name]
    return how(party.home / ".config/keyquorum/profile.toml", passphrase=party.passphrase)


def sign_all(cluster, name):
    with opened(cluster, name, Inbox) as inbox:
        return [inbox.sign(each.digest).kind for each in inbox.items()]


def change(cluster, old, new):
    file = cluster.parties["olga"].home / "cluster.yaml"
    file.write_text(re.sub(old, cluster.filled(new), file.read_text(), count=1))
    cluster.run("olga", "keyquorum cluster apply")


def run_job(cluster, key):
    """With a new key, because those of an earlier committee take no jobs."""
    cluster.run("olga", f"keyquorum key create {key}")
    cluster.run("alice", f"keyquorum job submit hello --key {key} --region eu --wait --out {key}")


def folder(cluster, name):
    return cluster.parties[name].home / name


def until(condition):
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)


def test_an_order_runs_when_the_second_operator_has_signed(cluster):
    cluster.run("olga", "keyquorum key rotate demo --lease 2h --inbox")
    with opened(cluster, "olga") as client:
        assert client.key("demo").epoch == 1
        assert sign_all(cluster, "per") == ["ceremony"]
        until(lambda: client.key("demo").policy.lease_seconds == 7200)


def test_two_waiting_revocations_both_reach_coordinator_and_custodians(cluster):
    for letter in "ab":
        assert "NOT IN FORCE YET" in cluster.run("olga", f"keyquorum revoke job {letter * 26} --reason test --unknown")
    assert sign_all(cluster, "per") == ["revocations"]
    with opened(cluster, "olga") as client:
        until(lambda: len(client.revocations().revocations.revoked) == 2)
    file = folder(cluster, "is-1") / "bulletins/revocations.json"
    until(file.exists)
    assert len(peek_bulletin(file.read_bytes()).body["revoked"]) == 2


def test_the_inbox_names_the_custodian_that_holds_a_change_back(cluster):
    def members():
        items = json.loads(cluster.run("olga", "keyquorum sign --all --json"))["items"]
        return next(each for each in items if each["kind"] == "members")

    cluster.run("is-1", "keyquorum-custodian review --dir ~/is-1 --accept review")
    with opened(cluster, "olga", Inbox) as inbox:
        view = inbox.view()
        last = view.base("members")
        assert view.in_ledger["members"].digest == last.digest
        made = replace(last.content, version=last.version + 1, body={**last.body, "owner bob": "0" * 64})
        inbox.propose(Document.peek(sign_bulletin(view.as_change(made), ())))
    assert sign_all(cluster, "per") == ["members"]
    until(lambda: members().get("not_in_force_at") == {"is-1": "the change waits for its admin"})
    assert members()["outcome"] == "decided"
    (waiting,) = json.loads(cluster.run("is-1", "keyquorum-custodian review --dir ~/is-1 --json"))["documents"]
    cluster.run("is-1", f"keyquorum-custodian review --dir ~/is-1 {waiting['digest']}")
    until(lambda: members()["outcome"] == "in force")
    cluster.run("is-1", "keyquorum-custodian review --dir ~/is-1 --accept automatic")
    cluster.run("olga", "keyquorum cluster apply")
    assert sign_all(cluster, "per") == ["members"]
    until(lambda: members()["outcome"] == "in force")


@soak
def test_a_killed_custodian_joins_later_and_everyone_follows_the_new_roster(cluster):
    join = "keyquorum-custodian join LINK --dir ~/jp-1 --id jp-1 --jurisdiction JP --address 192.0.2.9:7443"
    process, _ = cluster.start("jp-1", f"{join} --accept review")
    cluster.hear("jp-1", "Waiting")
    process.kill()
    cluster.start("jp-1", f"{join} --accept review")
    change(cluster, "quorum: 2", "  jp-1: WORDS-OF-JP-1\nquorum: 3")
    assert sign_all(cluster, "per") == ["roster", "policy", "members"]
    cluster.hear("jp-1", "your review")
    assert not (folder(cluster, "jp-1") / "roster.json").exists()
    waiting = json.loads(cluster.run("jp-1", "keyquorum-custodian review --dir ~/jp-1 --json"))["documents"]
    cluster.run("jp-1", "keyquorum-custodian review --dir ~/jp-1 " + " ".join(each["digest"] for each in waiting))
    assert "documents match" in cluster.run("olga", "keyquorum cluster apply --wait")
    run_job(cluster, "second")
    assert peek_roster((folder(cluster, "gpu-1") / "roster.json").read_bytes()).version == 2


@soak
def test_an_operator_is_replaced(cluster):
    if (folder(cluster, "jp-1")).exists():
        cluster.run("jp-1", "keyquorum-custodian review --dir ~/jp-1 --accept automatic")
    process, _ = cluster.start("ueli", "keyquorum join LINK --role operator --name ueli")
    change(cluster, "per: [a-z ]+", "ueli: WORDS-OF-UELI")
    assert process.wait() == 0
    sign_all(cluster, "per")
    cluster.run("ueli", "keyquorum sign")
    cluster.run("olga", "keyquorum cluster apply --wait")
    with opened(cluster, "olga", Inbox) as inbox:
        assert {each.signed_by for each in inbox.items(everything=True)} == {("olga", "ueli")}
        last = max(inbox.view().register.accepted.values(), key=lambda each: each.slot)
    files = [folder(cluster, name) / f"bulletins/{last.kind}.json" for name in ("ch-1", "de-1", "is-1")]
    until(lambda: all(each.read_bytes() == last.envelope for each in files))
    run_job(cluster, "third")
    with pytest.raises(KeyquorumError) as refused, opened(cluster, "per") as client:
        client.keys()
    assert refused.value.reason is Reason.REVOKED


@soak
def test_the_servers_stop_cleanly_and_start_again_with_their_first_commands(cluster):
    for name in ("gpu-1", "ch-1", "main"):
        process = cluster.parties[name].processes[0]
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0
    for name in ("gpu-1", "ch-1", "main"):
        cluster.start(name, read_steps()[name][0])
    cluster.hear("main", r"(?s)board\.serving.*board\.serving")
    cluster.run("olga", "keyquorum cluster apply --wait")
    run_job(cluster, "fourth")
