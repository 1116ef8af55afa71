"""A service's output on its way from the agent, through the coordinator's database, to its owner."""

import os

import pytest
from sqlalchemy import create_engine, func, select
from sqlalchemy.orm import Session

from keyquorum.services.logs import ServiceLogReader
from keyquorum_coordinator.services import logs
from keyquorum_coordinator.services.tables import ReplicaRow, ServiceLogRow, ServiceRow
from keyquorum_coordinator.storage.database import Base
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.live_artifacts import MAX_PIECE
from keyquorum_gpu_worker.services.output import ServiceLog

KEY, SERVICE = os.urandom(32), "a" * 26


@pytest.fixture
def session():
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine, [ReplicaRow.__table__, ServiceLogRow.__table__])
    with Session(engine) as session:
        for agent in ("w/1", "w/2", "w/unattested"):
            session.add(ReplicaRow(service_id=SERVICE, agent=agent, number=1, until=9, leased=agent != "w/unattested"))
        yield session
    engine.dispose()


def log_of(agent, session, lost_answers=0):
    errors = [UnavailableError(Reason.TIMEOUT, "no answer")] * lost_answers

    async def send(piece):
        logs.append(SERVICE, agent, piece, session)
        if errors:
            raise errors.pop()

    return ServiceLog(KEY, SERVICE, send)


async def say(log, text):
    log.write(text)
    await log.send()


def stored(session):
    service, pieces = ServiceRow(service_id=SERVICE, revoked=False, not_after=9), []
    while page := logs.page(service, pieces[-1].number if pieces else 0, 0, session).pieces:
        pieces += page
    return pieces


def read(session):
    return b"".join(map(ServiceLogReader(KEY, SERVICE).take, stored(session)))


async def test_agents_are_told_apart_and_a_lost_answer_changes_nothing(session):
    first, second = log_of("w/1", session, lost_answers=1), log_of("w/2", session)
    await say(first, b"one ")
    await say(first, b"two")
    await say(second, b"three\n")
    await say(log_of("w/unattested", session), b"noise")
    assert read(session) == b"[keyquorum: output of w/1]\none two\n[keyquorum: output of w/2]\nthree\n"


async def test_a_flood_loses_only_its_own_beginning_and_that_is_marked(session):
    await say(log_of("w/1", session), b"crashed\n")
    flood = log_of("w/2", session)
    for _ in range(20):
        await say(flood, bytes(2 * MAX_PIECE) + b"end")
    text = read(session)
    assert text.startswith(b"[keyquorum: output of w/1]\ncrashed\n")
    assert text.endswith(b"end")
    assert f"[keyquorum: {MAX_PIECE + 3} bytes are missing here]".encode() in text
    assert len(text) < 1 << 20


async def test_restarts_do_not_fill_the_database(session):
    for _ in range(20):
        await say(log_of("w/1", session), bytes(MAX_PIECE))
    assert 2 << 20 < session.scalar(select(func.sum(func.length(ServiceLogRow.content)))) <= 4 << 20


async def test_the_coordinator_cannot_repeat_move_or_change_a_piece(session):
    await say(log_of("w/1", session), b"paid\n")
    (piece,) = stored(session)
    reader = ServiceLogReader(KEY, SERVICE)
    reader.take(piece)
    with pytest.raises(RefusedError, match="repeated"):
        reader.take(piece)
    with pytest.raises(RefusedError, match="ARTIFACT"):
        ServiceLogReader(KEY, "b" * 26).take(piece)
    piece.piece.offset = 5
    with pytest.raises(RefusedError, match="ARTIFACT"):
        reader.take(piece)
