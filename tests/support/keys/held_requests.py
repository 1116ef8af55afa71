"""Requests that wait while the cluster changes."""

import asyncio
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.roster import sign_roster
from keyquorum_protos.v1.coordinator_pb2 import AnswerEvent


def hold(monkeypatch, holder, name, meanwhile):
    """The next call returns only after ``meanwhile``."""
    real = getattr(holder, name)

    async def delayed(*given, **named):
        monkeypatch.setattr(holder, name, real)
        answer = await real(*given, **named)
        await meanwhile()
        return answer

    monkeypatch.setattr(holder, name, delayed)


async def rotate(scene):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))


def end(scene, profile):
    object.__setattr__(profile.roster, "expires_at", int(time.time()))


def renew(scene, profile, **changes):
    old = profile.roster
    new = replace(old, version=old.version + 1, previous=old.digest, first_roster=old.cluster_id, **changes)
    profile.advance([sign_roster(new, [scene.committee.operator.identity])])


def rekey(scene, profile):
    custodians = tuple(replace(each, identity=Identity.generate().public) for each in profile.roster.custodians)
    renew(scene, profile, custodians=custodians)


def delay(monkeypatch, of, method, meanwhile):
    """The next call of this method gets its first answer only after ``meanwhile``."""
    honest = getattr(of, method)

    async def delayed(*given, **how):
        monkeypatch.setattr(of, method, honest)
        await meanwhile()
        return await honest(*given, **how)

    monkeypatch.setattr(of, method, delayed)


def hold_answers(keys):
    """The coordinator holds the answers to the next request back."""
    derive, held, free, events = keys.Derive, asyncio.Event(), asyncio.Event(), []

    def delayed(message, **options):
        keys.Derive, call = derive, derive(message, **options)

        async def read():
            if not held.is_set():
                while isinstance(event := await call.read(), AnswerEvent):
                    events.append(event)
                held.set()
            await free.wait()
            return events.pop(0) if events else None

        return Mock(read=AsyncMock(side_effect=read))

    keys.Derive = delayed
    return held, free


def during(name, change):
    """A ``Work`` that calls ``change`` before the computation with this name."""

    async def work(function, *arguments, **options):
        if function.__name__ == name:
            change()
        return function(*arguments, **options)

    return work
