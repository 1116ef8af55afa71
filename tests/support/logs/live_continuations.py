"""A running cluster whose log is continued."""

import asyncio
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_coordinator.ledger.restoring import successor_ledger
from keyquorum_coordinator.ledger.restoring.lost_log import enter_lost_changes
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_coordinator.storage.index.tables import RecordRow
from keyquorum_custodian.server.calls.ledger_copies import LedgerCopiesService
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from tests.support.bed.cluster import next_roster
from tests.support.logs.continuations import last
from tests.support.scenes.transitions import continue_log, knowing_decided, serving, vouch


@pytest.fixture(autouse=True)
def admins_approve_everything(monkeypatch):
    monkeypatch.setattr(AdminRequests, "approved", lambda *_: True)


def continue_honestly(committee, *rosters, **changes):
    """The coordinator's own code fills a new log from the custodians, with an empty database."""
    continue_log(committee, last(committee.ledger), [], entered=False, **changes)
    log, database = committee.ledger, Database(make_engine(f"sqlite:///{committee.folder}/db"))
    ChangeRow.__table__.create(database.engine)
    RecordRow.__table__.create(database.engine)

    async def read(node, request, **_):
        return await LedgerCopiesService.Read(SimpleNamespace(_node=node), request, None)

    async def append(leaf, _request_id):
        (log.contents[log.size],) = await contents.of([leaf])
        log.append(leaf)

    links = {
        name: SimpleNamespace(id=name, connected=True, ledger_copies=SimpleNamespace(Read=partial(read, node)))
        for name, node in committee.nodes.items()
    }
    fanout = SimpleNamespace(
        roster=committee.roster, quorum=committee.roster.quorum_of(), links=links, ready=AsyncMock()
    )
    contents = ChangeContents(database, fanout, committee.clock)
    sequencer = SimpleNamespace(latest=log.checkpoint(), leaves=AsyncMock(return_value=log._leaves[:1]), append=append)
    asyncio.run(enter_lost_changes(sequencer, fanout, contents, committee.clock.now))
    database.close()
    for each in (*rosters, committee.roster_envelope):
        log.enter(each)
    assert not vouch(committee)
    assert serving(committee) == knowing_decided(committee, committee.roster_envelope) == set(committee.ids)


async def go_on(scene, before=lambda: None, **how):
    config = scene.running.config
    await scene.running.stop()
    before()
    jobs = Database(make_engine(config.database_url))
    made = successor_ledger.continue_log(config, jobs, now=int(scene.committee.clock()), anyway=True, **how)
    jobs.close()
    scene.running.config = load_config(config.directory)
    await next_roster(scene, log_key=made.keys)


def refuse_and_continue(c, changes, *contents):
    """All custodians refuse a log with these contents. Then the real one is continued. No admin approves anything."""
    real = c.ledger
    continue_log(c, last(real), changes, entered=False)
    for each in contents:
        c.ledger.enter(each)
    assert set(vouch(c)) == set(c.ids)
    c.ledger = real
    continue_honestly(c, c.roster_envelope)
