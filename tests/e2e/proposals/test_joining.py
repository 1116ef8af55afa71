"""A cluster that is set up as docs/guides/setup/new-cluster.md says, and then changed only through the inbox."""

import asyncio
import json
import re
import signal
import time
from contextlib import suppress
from dataclasses import replace

import pytest

import keyquorum
from keyquorum.admin.proposals import Inbox
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.operator.client import decide, fetch_approvals
from scripts.rehearse_install import read_steps
from tests.support.agents import describe
from tests.support.boards.processes import cluster, opened, until

__all__ = ["cluster"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def words(cluster):
    with opened(cluster, "olga", Inbox) as inbox:
        return inbox.words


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
        made = replace(last.content, version=last.version + 1, body={**last.body, "worker spare": "0" * 64})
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


def approve(cluster, *custodians):
    """Each admin waits for a request, and approves it."""
    for name in custodians:
        command, pending = f"keyquorum-custodian approve --dir ~/{name}", []
        until(lambda: pending.extend(json.loads(cluster.run(name, f"{command} --json"))["pending"]) or pending)  # noqa: B023
        cluster.run(name, f"{command} {pending[0]['request_id']} --yes")


def test_a_plan_lists_what_the_removal_of_an_owner_would_lose(cluster):
    file, home = cluster.parties["olga"].home / "cluster.yaml", cluster.parties["alice"].home
    wide = "{research: {data_sets: true, services: true, maximum_lifetime: 30d}}"
    change(cluster, r"\[research\]", wide)
    sign_all(cluster, "per")
    cluster.run("olga", "keyquorum cluster apply --wait")
    with opened(cluster, "alice") as client:
        owner = {"identity": client.profile.owner.key_file, "passphrase": cluster.parties["alice"].passphrase}
        about = {"to": client.key_export("demo"), "name": "cohort", "classification": "research"}
        keyquorum.seal(home / "hello/main.py", home / "cohort.kqs", **about, **owner)
        client.data_push(home / "cohort.kqs")
        grant = client.grant_create("cohort", to="alice", until="1h", outputs={"rows.txt": 1024})
        client.service_create(describe(home / "model", "model"), key="demo", until="1h")
        client.encrypt("demo", home / "hello/main.py", home / "own.kqd", classification="research")
        job = client.submit(home / "hello", key="demo", regions=["eu"], evidence=["tdx"])  # no worker has it
        with pytest.raises(KeyquorumError, match=f"needed by grant {grant.id} to alice"):
            client.data_remove("cohort", end_grants=False)

        def broken(text):
            file.with_name("other.yaml").write_text(text)
            said = cluster.run("olga", "keyquorum cluster plan other.yaml --json")
            return sorted(each["label"] for each in json.loads(said)["consequences"] if each["breaks"])

        assert broken(re.sub(r"owners: .*", "owners: {}", file.read_text())) == [
            f"1 registered file of alice (demo epoch {client.key('demo').epoch})",
            "data set alice/cohort",
            f"grant {grant.id[:8]} of alice/cohort to alice",
            f"job {job.id} of alice",
            "service alice/model",
        ]
        assert broken(file.read_text().replace("services: true", "services: false")) == ["service alice/model"]
        client.cancel(job)


def test_a_renewal_says_what_the_admins_must_run(cluster):
    process, _ = cluster.start("olga", "keyquorum key rotate demo --fresh")
    request = cluster.hear("olga", r"ch-1, de-1, is-1. Each runs: keyquorum-custodian approve (\w+) --dir DIR")
    for name in ("ch-1", "de-1", "is-1"):
        cluster.run(name, f"keyquorum-custodian approve {request} --yes --dir ~/{name}")
    assert process.wait() == 0


@pytest.mark.release_check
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
    said = cluster.run("olga", "keyquorum cluster apply --yes --wait --wait-for-keys 1s", status=1)
    assert "documents match" in said
    assert "NOT FINISHED. Waiting: key demo waits for the approval of the admins of ch-1, de-1, is-1. " in said
    assert "It is in force now" in cluster.run("olga", "keyquorum sign --all").partition("roster, version 2")[2][:100]
    following, _ = cluster.start("olga", "keyquorum cluster apply --yes --wait")
    # A second order would be refused, so this command follows the first one.
    seen = len(cluster.parties["olga"].screen)
    second, _ = cluster.start("olga", "keyquorum key rotate demo --fresh")
    until(lambda: re.search(r"^waits for the approval", cluster.parties["olga"].screen[seen:], re.MULTILINE))
    approve(cluster, "ch-1", "de-1", "is-1")  # the review of jp-1 has covered the renewal
    assert second.wait() == 0
    assert following.wait() == 0
    cluster.hear("olga", "Every key is ready")
    cluster.run("alice", "keyquorum job submit hello --key demo --region eu --wait --out renewed")
    assert peek_roster((folder(cluster, "gpu-1") / "roster.json").read_bytes()).version == 2


@pytest.mark.release_check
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


@pytest.mark.release_check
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


@pytest.mark.release_check
def test_apply_gives_the_old_epochs_to_the_successor_of_a_lost_custodian(cluster):
    cosigner = "ueli" if cluster.parties["ueli"].processes else "per"
    for process in cluster.parties["is-1"].processes:
        process.kill()
    join = "keyquorum-custodian join LINK --dir ~/is-2 --id is-1 --jurisdiction IS --address 192.0.2.8:7443"
    cluster.start("is-2", f"{join} --accept automatic --words '{words(cluster)}'")
    change(cluster, "is-1: [a-z ]+", "is-1: WORDS-OF-IS-2")
    process, _ = cluster.start("olga", "keyquorum cluster apply --yes --wait")
    while process.poll() is None:
        sign_all(cluster, cosigner)
        for name in ("ch-1", "de-1", "jp-1", "is-2"):
            with suppress(KeyquorumError):  # it restarts, or has not joined
                for each in asyncio.run(fetch_approvals(folder(cluster, name))):
                    asyncio.run(decide(folder(cluster, name), each["request_id"], each["subject"], approve=True))
        time.sleep(1)
    assert process.returncode == 0, cluster.parties["olga"].screen[-3000:]
    with opened(cluster, "olga") as client:
        assert [each.lacking for each in client.status().keys if each.lacking] == []
    assert "Then" not in cluster.run("olga", "keyquorum cluster plan")
