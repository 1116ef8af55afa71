"""The list of revocations on which ``keyquorum revoke`` builds."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from keyquorum.admin.revocations import lists
from keyquorum.cluster.changes import Reading
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.statement import Question
from keyquorum_protos.v1.coordinator_pb2 import RevocationsState
from tests.support.bed.direct_client import DirectSession


def fetched(monkeypatch, roster, envelope, earlier=(), mark=""):
    """The coordinator shows this list, and no statement about it. A quorum states the ``mark`` of an upgrade."""
    silence = Reading(LedgerStatements(roster, Question("0" * 32, (), (), ""), {}, {}), {})
    stated = Reading(Mock(may_be_upgraded=lambda: bool(mark)), {})
    custodians = Mock(ask=AsyncMock(return_value=silence), read=AsyncMock(return_value=stated))
    monkeypatch.setattr(lists, "ClusterChanges", lambda *_: custodians)
    connection = Mock(unary=AsyncMock(return_value=RevocationsState(document=envelope)))
    profile = SimpleNamespace(roster=roster, cluster=roster.cluster, earlier={each.digest: each for each in earlier})
    return asyncio.run(lists.fetch(connection, profile))


def fetched_from(coordinator, envelope):
    """The coordinator shows this list, and passes on the statements of the custodians that it has chosen."""
    session = DirectSession(coordinator.committee, names=coordinator.names)
    session.direct.shown_revocations = envelope
    return asyncio.run(lists.fetch(session.direct, session.profile))


def successor_of(roster):
    return replace(roster, version=roster.version + 1, previous=roster.digest, first_roster=roster.cluster_id)
