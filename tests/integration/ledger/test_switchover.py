"""A coordinator follows a switchover between a real PostgreSQL primary and its standby, without a restart."""

import asyncio
from contextlib import closing

import pytest
from sqlalchemy import text

from keyquorum_coordinator import migrations
from keyquorum_coordinator.jobs.stored.store import JobStore
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_coordinator.storage.plain_sql import look_up
from keyquorum_core.errors import KeyquorumError, MalformedError, UnavailableError
from tests.support.bed.committee import found_committee
from tests.support.bed.founding import found_ledger
from tests.support.outside.postgres import Wire, bouncer, pair
from tests.support.restores.ledger import Scene, make_folder_with
from tests.support.scenes.coordinator import new_job
from tests.support.scenes.ledger_log import all_leaves, leaf

pytestmark = pytest.mark.slow

ADDRESS = "postgresql+psycopg://keyquorum@127.0.0.1:{}/{}"
HOST_LISTS = {
    "libpq": "postgresql+psycopg://keyquorum@127.0.0.1:{},127.0.0.1:{}/{}",
    "sqlalchemy": "postgresql+psycopg://keyquorum@/{2}?host=127.0.0.1:{0}&host=127.0.0.1:{1}",
}


@pytest.fixture(scope="module")
def servers():
    with pair() as running:
        yield running


@pytest.fixture
def name(servers, request):
    """A new database on both servers."""
    name = f"db{abs(hash(request.node.name))}"
    with servers.primary.connect() as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return name


def opened(url):
    database = Database(make_engine(url))
    migrations.upgrade(database.engine)
    return closing(database)


def port_of(database):
    return look_up(database.engine, "SELECT inet_server_port()")[0][0]


async def soon(attempt):
    """The result of the first attempt that succeeds."""
    for _ in range(300):
        try:
            return await attempt()
        except KeyquorumError:
            await asyncio.sleep(0.1)
    return await attempt()


async def until_healthy(storage):
    async with asyncio.timeout(60):
        await storage.refresh()
        while storage.problems:
            await asyncio.sleep(0.1)
            await storage.refresh()


async def test_a_name_that_still_leads_to_the_demoted_primary_leaves_no_connection_there(servers, name):
    with closing(Wire(servers.primary)) as wire, opened(ADDRESS.format(wire.port, name)) as database:
        jobs = JobStore(database)
        before = await jobs.submit(new_job(), lambda session: None)
        servers.switch_over()
        with pytest.raises(UnavailableError, match="is read-only, so it is not the primary"):
            await jobs.get(before.job_id)
        with pytest.raises(UnavailableError, match="is read-only, so it is not the primary"):
            port_of(database)
        wire.lead_to(servers.primary)
        assert (await jobs.cancel(before.job_id, "after the switchover")).state == "cancelled"
        assert port_of(database) == servers.primary.port


async def test_open_connections_leave_a_server_that_becomes_read_only(servers, name):
    """A proxy or a fence can demote a server without ending its sessions."""
    with opened(ADDRESS.format(servers.primary.port, name)) as database:
        with database.engine.connect() as first, database.engine.connect() as second:
            for connection in (first, second):
                connection.execute(text("SET default_transaction_read_only = on"))
                connection.commit()
        assert (await soon(lambda: JobStore(database).submit(new_job(), lambda session: None))).state == "submitted"
        with database.engine.connect() as first, database.engine.connect() as second:
            for connection in (first, second):
                assert connection.scalar(text("SHOW transaction_read_only")) == "off"


@pytest.mark.parametrize("form", HOST_LISTS)
def test_a_list_of_hosts_leads_to_the_primary(servers, name, form):
    with opened(HOST_LISTS[form].format(servers.standby.port, servers.primary.port, name)) as database:
        for _ in range(2):
            assert port_of(database) == servers.primary.port
            servers.switch_over()
        assert port_of(database) == servers.primary.port


def test_a_backup_prefers_the_primary_but_can_read_from_a_standby(servers):
    primary, standby = servers.primary.port, servers.standby.port
    for url, port in (
        (HOST_LISTS["libpq"].format(standby, primary, "postgres"), primary),
        (ADDRESS.format(standby, "postgres"), standby),
    ):
        with closing(Database(make_engine(url, needs_primary=False))) as database:
            assert port_of(database) == port


async def test_a_pgbouncer_in_front_of_each_server_hides_no_promotion(servers, name):
    with (
        bouncer(servers.standby, "transaction") as first,
        bouncer(servers.primary, "transaction") as second,
        opened(HOST_LISTS["libpq"].format(first, second, name)) as database,
    ):
        servers.switch_over()
        assert (await soon(lambda: JobStore(database).submit(new_job(), lambda session: None))).state == "submitted"
        assert port_of(database) == servers.primary.port


async def test_a_running_coordinator_writes_its_ledger_and_releases_after_each_switchover(servers, name, tmp_path):
    url = HOST_LISTS["libpq"].format(servers.primary.port, servers.standby.port, name)
    committee = found_committee(tmp_path / "custodians")
    committee.leave_ledger_to_coordinator()
    databases = dict.fromkeys(("database", "ledger_database", "ledger_checkpoint"), url)
    scene = Scene(committee, make_folder_with(tmp_path / "coordinator", committee, databases), None)
    await scene.start_custodians()
    try:
        async with scene.coordinator() as running:
            await found_ledger(running)
            sequencer = running.server.sequencer
            await scene.add(running, 3)
            for number in (901, 902):
                before = all_leaves(sequencer._ledger)
                await asyncio.to_thread(servers.switch_over)
                await soon(lambda number=number: sequencer.append(leaf(number), b"%d" % number))
                assert all_leaves(sequencer._ledger)[: len(before)] == before
                await until_healthy(running.server.storage)
            await scene.release(running)
    finally:
        await scene.stop_custodians()


async def test_a_database_in_sql_ascii_stores_any_string(servers):
    with opened(servers.primary.database("ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")) as database:
        jobs = JobStore(database)
        job = await jobs.submit(new_job(), lambda session: None)
        await jobs.cancel(job.job_id, "Zürich … 東京")
        assert "Zürich … 東京" in str(look_up(database.engine, "SELECT detail FROM events"))


@pytest.mark.quick
def test_a_list_of_hosts_can_have_ipv6_addresses_and_default_ports():
    url = make_engine("postgresql+psycopg://u:p,w@a,[::1]:6432/db?sslmode=require").url
    assert (url.password, url.database) == ("p,w", "db")
    assert url.query == {"host": "a,::1", "port": "5432,6432", "sslmode": "require"}


@pytest.mark.quick
@pytest.mark.parametrize("place", ["u:secret/db", "u:secret@a,/db", "u:secret@a:x,b/db", "u:secret,x/db"])
def test_a_bad_host_is_refused_without_showing_the_password(place):
    with pytest.raises(MalformedError, match="a host or a port is not valid") as caught:
        make_engine(f"postgresql+psycopg://{place}")
    assert "secret" not in str(caught.value)
