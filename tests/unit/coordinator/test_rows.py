"""Tests that the quick ways to read rows give the same answers as a session."""

import pytest
from sqlalchemy import delete, text

from keyquorum_coordinator.storage.database import StaleRow
from keyquorum_coordinator.storage.plain_sql import insert_all, within
from keyquorum_coordinator.storage.rows import by_key, copies
from keyquorum_core.errors import Reason, UnavailableError
from tests.support.direct import open_database


def stale(epoch, custodian):
    return StaleRow(key_id="main", epoch=epoch, custodian=custodian, since=7, cause=f"{custodian} at {epoch}")


@pytest.fixture
def database(tmp_path):
    opened = open_database(tmp_path / "rows.db")
    opened.run_write(lambda session: session.add_all([stale(1, "ch-1"), stale(1, "de-1"), stale(2, "ch-1")]))
    yield opened
    opened.close()


def test_a_row_is_found_by_its_whole_key_and_shows_the_changes_of_its_transaction(database):
    def work(session):
        row = by_key(session, StaleRow, "main", 1, "de-1")
        assert row.cause == "de-1 at 1"
        row.since = 8
        assert by_key(session, StaleRow, "main", 1, "de-1") is row
        assert by_key(session, StaleRow, "main", 2, "de-1") is None
        session.add(added := stale(2, "de-1"))
        assert by_key(session, StaleRow, "main", 2, "de-1") is added

    database.run_write(work)
    assert database.run_read(lambda session: session.get(StaleRow, ("main", 1, "de-1")).since) == 8


async def test_copies_have_all_columns_and_a_failed_read_is_a_storage_error(database):
    def read(statements):
        return copies(statements, StaleRow, "custodian = ? ORDER BY epoch", "ch-1")

    found = [(r.key_id, r.epoch, r.custodian, r.since, r.cause) for r in await database.read_plain(read)]
    assert found == [("main", 1, "ch-1", 7, "ch-1 at 1"), ("main", 2, "ch-1", 7, "ch-1 at 2")]
    database.run_write(lambda session: session.execute(text("DROP TABLE stale_custodians")))
    with pytest.raises(UnavailableError) as caught:
        await database.read_plain(read)
    assert caught.value.reason is Reason.STORAGE


async def test_what_a_transaction_returns_does_not_keep_the_database_open(database, tmp_path):
    forget = "DELETE FROM stale_custodians WHERE epoch = ?"
    returned = [
        await database.write(lambda session: within(session).executemany(forget, [(1,), (3,)])),
        await database.write(lambda session: within(session).execute(forget, (2,))),
        await database.write(lambda session: session.execute(delete(StaleRow))),
    ]
    database.close()
    assert [each.name for each in tmp_path.glob("rows.db*")] == ["rows.db"], returned


@pytest.mark.parametrize(("count", "statements"), [(0, 0), (1, 1), (100, 1), (201, 3)])
def test_many_rows_are_inserted_with_few_statements(database, count, statements):
    statement = "INSERT INTO stale_custodians (key_id, epoch, custodian, since, cause) VALUES {}"
    rows = [("many", epoch, "ch-1", 7, f"cause {epoch}") for epoch in range(count)]
    executed = []

    def work(session):
        driver = session.connection().connection.dbapi_connection
        driver.set_trace_callback(executed.append)
        insert_all(within(session), statement, rows)
        driver.set_trace_callback(None)
        return copies(within(session), StaleRow, "key_id = ? ORDER BY epoch", "many")

    stored = [(row.key_id, row.epoch, row.custodian, row.since, row.cause) for row in database.run_write(work)]
    assert (stored, len(executed)) == (rows, statements)
