"""Has a real coordinator, or only its ceremony engine, drive the ceremonies of a committee from ``found_committee``."""

from contextlib import asynccontextmanager

from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.rules import name_of
from tests.support.bed.cluster import enter_roster
from tests.support.scenes.ceremony_scene import open_scene
from tests.support.scenes.changes import signed_statements


class _Changes:
    """Takes the place of the coordinator's ledger. It commits changes in the committee's ledger in memory."""

    def __init__(self, committee, contents):
        self._committee = committee
        self.contents = contents

    async def settle(self, content, acted_on=None, *, stored=False):
        self._committee.commit(content)
        if acted_on is not None and await acted_on():
            return True
        digest = name_of(content).digest
        return all(node.changes.index_of(digest) is not None for node in self._committee.nodes.values())

    async def ask(self, question):
        return signed_statements(self._committee, question)

    def verified(self, question, statements):
        return LedgerStatements(self._committee.roster, question, statements, {})


def ceremony_engine(committee, database, fanout, **settings):
    """The coordinator's ceremony engine without its servers. ``fanout`` is a ``DirectFanout`` of the committee."""
    changes = _Changes(committee, ChangeContents(database, fanout, committee.clock))
    return CeremonyManager(database, fanout, changes=changes, **settings)


@asynccontextmanager
async def with_coordinator(committee, folder):
    """Serves a new committee, and starts a coordinator that enters the founding documents into its ledger."""
    documents = committee.founding
    async with open_scene(committee, folder) as scene:
        await enter_roster(scene)
        config = scene.running.config
        for document in (*documents, (config.directory / config.bulletins / "policy.json").read_bytes()):
            await scene.running.server.changes.enter(document)
        yield scene
