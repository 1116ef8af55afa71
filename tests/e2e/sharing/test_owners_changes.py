"""An owner's names, grants and services on a real cluster, while the coordinator's database lies or is lost."""

import logging
import shutil
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import keyquorum
from keyquorum import Reason
from keyquorum.services.methods import ServiceMethods
from keyquorum_coordinator.config import load_config
from keyquorum_core.changes.topics import ROSTER
from tests.support.agents import Agent, describe, push
from tests.support.ceremonies import refused
from tests.support.cluster import eventually
from tests.support.software import write

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def client(running):
    with running.connect() as client:
        yield client


def sql(running, statement, *values):
    """What a hostile coordinator does to its own database."""
    path = load_config(running.layout.coordinator).database_url.removeprefix("sqlite:///")
    with closing(sqlite3.connect(path, timeout=30)) as database, database:
        return database.execute(statement, values).fetchall()


def states(client, name):
    return {each.id: each.state for each in client.grants() if each.name == name}


def pushed(running, client, tmp_path, name, text="1"):
    push(running, client, write(tmp_path / text / "source", {"a.csv": text}), name)
    return sql(running, "SELECT digest, header FROM data_sets WHERE name = ?", name)[0]


@pytest.mark.parametrize("later", ["replaced", "removed"])
def test_a_name_never_means_a_withdrawn_data_set(running, client, tmp_path, job, later):
    name = f"cohort-{later}"
    digest, header = pushed(running, client, tmp_path, name, "names")
    client.data_remove(name)
    pushed(running, client, tmp_path, name, "cleaned")
    if later == "removed":
        sql(running, "CREATE TABLE kept AS SELECT * FROM data_sets WHERE name = ?", name)
        client.data_remove(name)
        sql(running, "INSERT INTO data_sets SELECT * FROM kept")
    sql(running, "UPDATE data_sets SET digest = ?, header = ? WHERE name = ?", digest, header, name)
    reason = Reason.DIGEST if later == "replaced" else Reason.NOT_FOUND
    for data in (name, digest):
        refused(reason, lambda data=data: client.grant_create(data, to="alice", until="1h", unrestricted=True))
    refused(reason, client.data_pull, name, tmp_path / "pulled.kqs")
    with (job / "job.toml").open("a") as file:
        file.write(f'[data]\n{name} = "/data"\n')
    refused(reason, lambda: client.submit(job, key=running.key, regions=[running.region]))
    assert states(client, name) == {}


def test_a_new_grant_replaces_those_that_the_same_job_could_use(running, client, tmp_path):
    pushed(running, client, tmp_path, "narrowed")

    def grant(**limits):
        with running.connect() as own:
            return own.grant_create("narrowed", to="alice", until="1h", unrestricted=True, **limits)

    with ThreadPoolExecutor(3) as pool:  # simultaneous changes of one topic
        ch, de, eu = pool.map(lambda region: grant(regions=[region]), ["CH", "DE", "eu"])
    assert states(client, "narrowed") == dict.fromkeys([ch.id, de.id, eu.id], "active")
    # Custodians have the contents too. Only the roster's must stay, because it says which rules apply.
    lose = "DELETE FROM changes WHERE content_sha256 != (SELECT content_sha256 FROM topics WHERE tag = ?)"
    sql(running, lose, ROSTER.tag)
    narrow = grant(regions=["CH", "eu"], outputs={"mean": 8})
    assert (narrow.state, set(narrow.replaces)) == ("active", {ch.id, eu.id})
    assert states(client, "narrowed") == {ch.id: "revoked", de.id: "active", eu.id: "revoked", narrow.id: "active"}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("hidden", ["one", "all", "future"])
def test_a_revoked_name_ends_the_services_that_the_coordinator_hides(running, client, tmp_path, monkeypatch, hidden):
    name = f"hidden-{hidden}"
    with running.connect() as other:
        if hidden == "future":  # the owner's other machine has a clock that is ahead
            other._async._session.clock = lambda: time.time() + 90
        first = other.service_create(describe(tmp_path / "a", name), key=running.key, until="1h")
    second = client.service_create(describe(tmp_path / "b", name), key=running.key, until="1h")
    listed = ServiceMethods._stored

    async def without(self, *arguments):
        return tuple(each for each in await listed(self, *arguments) if hidden == "one" and each.id != first.id)

    monkeypatch.setattr(ServiceMethods, "_stored", without)
    (bundle,) = sql(running, "SELECT bundle FROM services WHERE service_id = ?", first.id)[0]
    assert [each.id for each in client.service_revoke(name)] == ([second.id] if hidden == "one" else [])
    sql(running, "UPDATE services SET revoked = 0, bundle = ? WHERE service_id = ?", bundle, first.id)
    with Agent(running.layout, "run", first.id) as agent:
        agent.ends(125, "REVOKED")
    again = client.service_create(describe(tmp_path / "c", name), key=running.key, until="1h")
    with Agent(running.layout, "run", again.id) as agent:
        assert agent.ready()


def test_commands_say_who_is_missing_and_custodians_catch_up(running, client, tmp_path, caplog):
    pushed(running, client, tmp_path, "outage")
    first = client.grant_create("outage", to="alice", until="1h", regions=["CH"], unrestricted=True)
    away = [running.cluster.custodians[name] for name in ("is-1", "jp-1")]
    away[0].stop()
    with pytest.raises(keyquorum.KeyquorumError, match=r"is committed, and in force everywhere by .*is-1") as caught:
        client.grant_revoke(first.id)
    assert (caught.value.reason, caught.value.details["outcome"]) == (Reason.NO_QUORUM, "decided")
    away[1].stop()
    with caplog.at_level(logging.WARNING, "keyquorum"):
        second = client.grant_create("outage", to="alice", until="1h", regions=["DE"], unrestricted=True)
    assert second.state == "pending"
    assert "not committed yet" in caplog.text
    running.cluster.start(away)

    def revoked():
        try:
            client.grant_revoke(first.id)
        except keyquorum.KeyquorumError:
            return False
        return True

    eventually(revoked, "every custodian has read the revocation", 90)


def test_a_restored_coordinator_lists_what_was_ended_after_its_backup(running, client, tmp_path):
    pushed(running, client, tmp_path, "restored")
    grants = [
        client.grant_create("restored", to="alice", until="1h", regions=[each], unrestricted=True)
        for each in ("CH", "DE")
    ]
    names = "ends-later", "goes-on"
    for name in names:
        client.service_create(describe(tmp_path / name, name), key=running.key, until="1h")
    coordinator, folder = running.cluster.coordinator, running.layout.coordinator
    coordinator.stop()
    backup = shutil.copytree(folder, tmp_path / "backup")
    running.cluster.start([coordinator])
    eventually(lambda: all(each.serving for each in client.status().custodians), "all are connected", 60)
    client.grant_revoke(grants[0].id)
    client.service_revoke(names[0])
    coordinator.stop()
    shutil.rmtree(folder)
    shutil.move(backup, folder)
    running.cluster.start([coordinator])
    query = "SELECT name FROM services WHERE revoked AND name IN (?, ?)"
    eventually(lambda: sql(running, query, *names) == [names[:1]], "the service's end is known", 90)
    assert states(client, "restored") == {grants[0].id: "revoked", grants[1].id: "active"}
