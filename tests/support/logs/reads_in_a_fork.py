"""Clients that ask custodians of two histories."""

import asyncio
from unittest.mock import patch

from keyquorum.cluster.changes import ClusterChanges
from keyquorum_core.changes import waiting
from keyquorum_core.changes.rules import name_of
from tests.support.bed.direct_client import DirectConnection, DirectSession, profile_of
from tests.support.logs.revocations import Coordinator
from tests.support.rights.sessions import session_of
from tests.support.scenes.transfers import PERIOD
from tests.support.scenes.transitions import add_witness, enter_offers, next_roster, vouch

run = asyncio.run


class Liar(Coordinator):
    """Questions go through the real client, with its warnings."""

    def changes(self):
        changes = ClusterChanges(_Connection(self), profile_of(self.committee))
        changes.enter = self.enter
        return changes

    def session(self, keys):
        session = DirectSession(self.committee, keys)
        session.changes = lambda *_: self.changes()
        return session


class _Connection(DirectConnection):
    """Asks the custodians that the liar has chosen at the time of each question."""

    def __init__(self, liar):
        super().__init__(liar.committee)
        self._liar = liar

    async def unary(self, method, request, **options):
        self.names = self._liar.names
        return await super().unary(method, request, **options)


def witnessed(own):
    committee = own.committee
    next_roster(committee, witnesses=(add_witness(committee),))
    vouch(committee, keys=["w1"])
    enter_offers(committee, *committee.ids)
    vouch(committee, keys=["w1"])
    own.node = committee.nodes["ch-1"]
    return committee, Liar(committee)


def fork(committee, liar):
    """The second (honest) and third (corrupt) custodian see a fork. The witness never does."""
    main, liar.names = committee.ledger, list(committee.ids[1:])
    committee.ledger = main.fork(main.size)


class TwoQuorums:
    """The first custodian is honest and behind. The third is corrupt, and sides with it if ``is_stale`` says so."""

    def __init__(self, scene):
        self.scene = scene
        self.committee, self.liar = witnessed(scene)
        self.is_stale = lambda topics, contents: False

    def decides(self, *contents):
        for each in contents:
            self.committee.ledger.enter(each)
        vouch(self.committee, self.committee.ids[1:], ["w1"])

    def ends(self, *transfers):
        self.committee.clock.now += PERIOD
        self.decides(*(word for each in transfers for word in self.scene.words_for(each)))
        for each in transfers:
            marks = [node.changes.newest(waiting.topic(name_of(each).digest)) for node in self.committee.nodes.values()]
            assert [mark.value == waiting.OVER for mark in marks] == [False, True, True]

    def session(self, keys, header):
        made = session_of(self.scene, keys, header)
        made.changes = lambda _: self._changes()
        return made

    def _changes(self):
        changes, nodes = self.liar.changes(), self.committee.nodes
        (behind, honest, corrupt), ask = self.committee.ids, changes.ask

        async def routed(topics, digests=(), *, contents=False):
            side = behind if self.is_stale(topics, contents) else honest
            self.liar.names = [side, corrupt]
            with patch.object(nodes[corrupt].changes, "states_of", nodes[side].changes.states_of):
                return await ask(topics, digests, contents=contents)

        async def entered(content, *, restricts=False):
            self.liar.names = [honest, corrupt]
            self.decides(content)
            return await self.liar.enter(content, restricts=restricts)

        changes.ask, changes.enter = routed, entered
        return changes
