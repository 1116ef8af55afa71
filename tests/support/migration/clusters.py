"""The stored cluster of release 0.2 after its migration, with the means to let its nodes lie.

Its custodians are ch-1, de-1 and is-1, and the key ``demo`` has two epochs.
"""

from contextlib import asynccontextmanager, closing, contextmanager
from types import SimpleNamespace

import pytest

from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.server import CoordinatorServer
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import Topic
from keyquorum_core.migration.epoch_lists import IMPORTED, KIND
from keyquorum_custodian.server.serve import CustodianServer
from keyquorum_local.layout import open_layout
from keyquorum_local.migration.rosters import migrate
from tests.support.bed.wire import COORDINATOR, Wire
from tests.support.keys.epochs import lose_epoch
from tests.support.processes.release_data import ReleaseData, started, until
from tests.support.processes.two_owners import KEY


def _connect(wire, monkeypatch, server_class, name_of_node):
    start = server_class.start

    async def start_on_the_wire(server):
        with wire.connecting(name_of_node(server)):
            await start(server)

    monkeypatch.setattr(server_class, "start", start_on_the_wire)


@asynccontextmanager
async def migrated_cluster(folder, monkeypatch, *, stale=()):
    """A scene for the lies of the test bed. The custodians in ``stale`` have missed the rotation to epoch 2."""
    monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
    data, wire = ReleaseData("release_2", folder), Wire()
    migrate(open_layout(data.cluster), int(data.clock()))
    with closing(data.committee()) as committee:
        for name in stale:
            committee.open(name)
        lose_epoch(committee, KEY, 2, stale)
    names = iter(committee.ids)  # they start in the roster's order
    _connect(wire, monkeypatch, CustodianServer, lambda _: next(names))
    _connect(wire, monkeypatch, CoordinatorServer, lambda _: COORDINATOR)
    async with started(data, monkeypatch) as now:
        running = SimpleNamespace(server=now.coordinator)
        yield SimpleNamespace(data=data, committee=now.committee, client=now.client, running=running, wire=wire)


async def take_offers_until(scene, topic=IMPORTED):
    """The coordinator enters what the custodians offer, until each of them has this topic as committed."""

    async def is_committed():
        await scene.running.server.changes.take_offers(decide=True)
        return all(node.changes.committed(topic) for node in scene.committee.nodes.values())

    await until(is_committed)


@contextmanager
def list_kept_back(name):
    """The coordinator keeps this custodian's list of epochs out of the ledger, so there is no import."""
    honest = ChangeRecorder.append

    async def append(recorder, content, **how):
        if name_of(content).topic != Topic(KIND, name):
            await honest(recorder, content, **how)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ChangeRecorder, "append", append)
        yield
