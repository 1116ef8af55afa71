"""What `cluster status` and `cluster calendar` tell operators and owners of a real "2 of 3" cluster."""

import asyncio
import json
import re
import time
import urllib.request
from types import SimpleNamespace

import pytest

import keyquorum
from keyquorum.cli import run
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.agents import describe, push
from tests.support.cluster import KEY, Running, eventually, lay_out, sign_again
from tests.support.custodian import PASSPHRASE
from tests.support.json_members import write_job
from tests.support.processes.aging import THREE
from tests.support.processes.two_owners import add_hospital
from tests.support.software import write

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
STORED = ("data", "grant", "service")
DAY = 86400


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """alice is the operator too. She has two data sets and a service, and the hospital has a grant for one set."""
    folder = tmp_path_factory.mktemp("status")
    layout = lay_out(folder / "cluster", custodians=THREE, quorum={"at_least": 2})
    hospital = add_hospital(layout)
    with Cluster(layout, spawn=forked.Popen) as cluster:
        running = Running(layout, cluster)
        with running.connect() as alice, keyquorum.connect(hospital, passphrase=PASSPHRASE) as other:
            alice.key_create(KEY)
            for name in ("cohort", "weights"):
                push(running, alice, write(folder, {name: "some data"}) / name, name)
            alice.grant_create("cohort", to="hospital", until="40d", unrestricted=True)
            alice.service_create(
                describe(folder / "s", "model", 'shared = true\ndata = ["weights"]'), key=KEY, until="9d"
            )
            eventually(lambda: all(each.losses == 1 for each in alice.status().prospects if each.works), "all serve")
            yield SimpleNamespace(running=running, layout=layout, cluster=cluster, alice=alice, hospital=other)


def command(site, capsys, *words):
    """The exit status, and the output in one line."""
    capsys.readouterr()
    status = run([*words, "--profile", str(site.layout.profile)])
    return status, " ".join(capsys.readouterr().out.replace("\n    | ", " ").split())


def stored(client):
    return {each.label: each.state for each in client.status().prospects if each.kind in STORED}


def metrics(process):
    with urllib.request.urlopen(f"http://{process.ready['metrics']}/metrics") as answer:
        return answer.read().decode()


def test_the_status_says_what_works_and_when_it_stops(site, capsys):
    size = site.alice.status().ledger.size
    status, text = command(site, capsys, "cluster", "status")
    assert status == 0, text
    for words in ("can be released", "data sets 2 of 2 any 1", "grants 1 of 1 any 1", "services 1 of 1 any 1 in"):
        assert words in text
    assert re.search(r"service alice/model: stops in [89] d, on .*: the service expires", text)
    assert "simulated hardware: it is trusted by ch-1, de-1, is-1" in text
    assert "classifications 3 of 3" in text
    assert "data set alice/weights works any 1" in command(site, capsys, "cluster", "status", "--all")[1]
    as_json = json.loads(command(site, capsys, "cluster", "status", "--json")[1])
    assert {each["kind"] for each in as_json["prospects"]} == {"key", "classification", *STORED}
    assert as_json["ledger"]["size"] == size, "nothing was released"


def test_an_owner_learns_only_of_its_own_and_of_grants_to_it(site):
    status = site.hospital.status()
    assert [(each.kind, each.name) for each in status.prospects if each.kind in STORED] == [("grant", "cohort")]
    assert not {"weights", "model"} & set(json.dumps(status.as_dict()).replace("/", '"').split('"'))

    async def raw():
        async with keyquorum.aio.connect(site.layout.root / "hospital.toml", passphrase=PASSPHRASE) as client:
            reading = await client._session.changes().status((), patient=True)
            return b"".join([*reading.attachments.values(), *reading.subjects])

    sent = asyncio.run(raw())
    assert (b"cohort" in sent, b"weights" in sent) == (True, False)


def test_one_calendar_is_in_the_command_and_in_the_metrics(site, capsys):
    calendar = site.alice.status().calendar
    assert {"roster", "certificate", "caller", "document", "grant", "service"} <= {each.kind for each in calendar}
    assert any(each.what.startswith("the coordinator's policy") for each in calendar)
    assert all("`keyquorum" in each.remedy for each in calendar if each.kind != "certificate")
    assert command(site, capsys, "cluster", "calendar", "--ics")[1].count("BEGIN:VEVENT") == len(calendar)
    due = 'keyquorum_coordinator_calendar_due{kind="service",what="the next service"} 1.0'
    eventually(lambda: due in metrics(site.cluster.coordinator), "the coordinator has asked", 90)
    text = metrics(site.cluster.coordinator)
    assert 'keyquorum_coordinator_prospects{kind="data",state="works"} 2.0' in text
    assert not any(name in text for name in ("cohort", "weights", "model"))
    for each in calendar:
        if each.kind in ("roster", "certificate", "document"):
            assert f'calendar_end{{kind="{each.kind}",what="{each.what}"}}' in text
    assert 'keyquorum_custodian_calendar_due{kind="roster",what="the roster"} 0.0' in metrics(
        site.cluster.custodians["ch-1"]
    )


def test_the_calendar_has_delegations_until_they_are_removed(site):
    def listed(client):
        return [each.what for each in client.status().calendar if each.kind == "delegation"]

    site.alice.team_add("hospital", until="5d")
    site.alice.team_add("ci", until="9d", issuer="github", claims={"sub": "repo:acme/app:*"})
    both = [f"the delegation of alice to {name}" for name in ("hospital", "ci")]
    eventually(lambda: listed(site.alice) == both, "an operator sees all")
    assert listed(site.hospital) == both[:1]
    assert both[0] in {each.about for each in site.alice.status().findings}
    for name in ("hospital", "ci"):
        site.alice.team_remove(name)
    eventually(lambda: not listed(site.alice), "they are gone")


@pytest.mark.parametrize("who", ["custodians", "coordinator"])
def test_ended_policies_fail_the_status_as_they_fail_jobs(site, capsys, tmp_path, who):
    places = [site.layout.custodian(name) for name, _ in THREE] if who == "custodians" else [site.layout.coordinator]
    files = [place / "bulletins/policy.json" for place in places]
    version, end = peek_bulletin(files[0].read_bytes()).version + 1, int(time.time()) + 8
    sign_again(site.running, files, expires_at=end)

    def warned():
        return any(each.at == end and f"version {version}" in each.what for each in site.alice.status().calendar)

    try:
        eventually(warned, "the calendar has the end")
        eventually(lambda: not site.alice.status().healthy, "the status fails", 60)
        time.sleep(max(0, end + 1 - time.time()))
        status, text = command(site, capsys, "cluster", "status")
        assert (status, "policy" in text, "EXPIRED" in text, "data sets 0 of 2" in text) == (1, True, True, True), text
        with pytest.raises(keyquorum.KeyquorumError, match="expired"):
            site.alice.submit(write_job(tmp_path / "job"), key=KEY, regions=["eu"])
    finally:
        sign_again(site.running, files, expires_at=end + 300 * DAY)
    eventually(lambda: site.alice.status().healthy, "it works again", 60)


def test_a_lost_custodian_gives_everything_a_last_day(site, capsys):
    lost = site.cluster.custodians["is-1"]
    lost.stop()
    try:
        status, text = command(site, capsys, "cluster", "status")
        assert (status, "services 1 of 1 none" in text) == (0, True), text
        assert "too few custodians or witnesses have cosigned the ledger" in text
        assert "ledger" in {each.kind for each in site.alice.status().calendar}
    finally:
        site.cluster.start([lost])
    eventually(lambda: all(each.losses == 1 for each in site.alice.status().prospects if each.works), "it returns", 90)


def test_a_service_without_its_data_needs_its_owner_until_it_is_revoked(site, capsys):
    site.alice.data_remove("weights", force=True)
    status, text = command(site, capsys, "cluster", "status")
    assert (status, "service alice/model: needs its owner" in text) == (0, True), text
    assert "one of its data sets is no longer in the store" in text
    assert site.hospital.status().healthy
    site.alice.service_revoke("model")
    assert site.alice.status().healthy
    assert set(stored(site.alice).values()) == {"works"}
