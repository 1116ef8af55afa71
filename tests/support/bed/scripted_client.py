"""Extends ``direct_client`` with the calls that only a coordinator can answer. The test gives their answers."""

import asyncio
import inspect
from contextlib import AbstractContextManager
from dataclasses import replace
from unittest.mock import patch

from keyquorum.aio import AsyncClient
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1.coordinator_pb2_grpc import KeysStub
from keyquorum_protos.v1.sealing_pb2_grpc import SealingStub
from tests.support.bed.direct_client import DirectConnection, DirectSession


class _MethodNames:
    """Like the channel of :class:`DirectConnection`, and also for services that have streaming methods."""

    unary_unary = unary_stream = stream_unary = stream_stream = DirectConnection.channel.unary_unary


class ScriptedConnection(DirectConnection):
    """``answers`` maps ``SERVICE/METHOD`` to a message, to an error, or to a function of the request."""

    channel = _MethodNames()

    def __init__(self, committee, answers, names=None):
        super().__init__(committee, names)
        self.answers = dict(answers)
        self.keys = KeysStub(self.channel)
        self.sealing = SealingStub(self.channel)

    async def unary(self, method, request, **options):
        if method not in self.answers:
            return await super().unary(method, request, **options)
        answer = self.answers[method]
        if isinstance(answer, KeyquorumError):
            raise answer
        if callable(answer):
            answer = answer(request)
        return await answer if inspect.isawaitable(answer) else answer


class ScriptedSession(DirectSession):
    def __init__(self, committee, answers, keys=None, names=None):
        super().__init__(committee, keys, names)
        self.direct = ScriptedConnection(committee, answers, names)

    def change_profile(self, **fields):
        self.pinned = replace(self.pinned, **fields)


class BlockingClient(AbstractContextManager):
    """The real client on top of such a session, for a command to use.

    ``keyquorum.sync.Client`` would not do: it works in another thread, where the custodians cannot read their stores.
    """

    def __init__(self, session):
        with patch("keyquorum.aio.Session", return_value=session):
            self._client = AsyncClient(session.profile)

    def __getattr__(self, name):
        method = getattr(self._client, name)
        return lambda *arguments, **options: asyncio.run(method(*arguments, **options))

    def __exit__(self, *error):
        pass


def in_turn(*answers):
    """Gives each of these answers once."""
    remaining = iter(answers)
    return lambda _request: next(remaining)
