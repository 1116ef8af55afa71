"""The real client for a committee from ``found_committee``, without a network. The test plays the coordinator."""

import os
from pathlib import Path

from keyquorum.cluster.profile import Principal, Profile
from keyquorum.cluster.session import Session
from keyquorum_core.changes.rules import name_of
from keyquorum_protos.v1.changes_pb2 import StateResponse
from keyquorum_protos.v1.coordinator_pb2 import RevocationsState
from keyquorum_protos.v1.coordinator_pb2_grpc import RevocationsStub
from keyquorum_runtime.rpc.changes import read_question
from tests.support.scenes.changes import signed_statements


class _MethodNames:
    """Takes the place of a gRPC channel, so that each method of a stub is the method's name."""

    def unary_unary(self, path, **_):
        return path.removeprefix("/keyquorum.v1.")


class DirectConnection:
    """Takes the place of the client's connection. It answers as an honest coordinator, unless a test changes it.

    ``names`` are the custodians whose statements it passes on; the default is all that are open.
    """

    channel = _MethodNames()

    def __init__(self, committee, names=None):
        self.committee = committee
        self.names = names
        self.clock = committee.clock
        self.changing = {}
        self.revocations = RevocationsStub(self.channel)
        self.shown_revocations = b""
        self.enter = committee.commit

    async def unary(self, method, request, **_):
        if method == "Revocations/Get":
            return RevocationsState(document=self.shown_revocations)
        if method == "Changes/Enter":
            self.enter(request.content)
        else:
            assert method == "Changes/State", f"{method} needs a real coordinator"
        statements = signed_statements(self.committee, read_question(request.question), self.names)
        contents = {name_of(content).digest: content for content in self.committee.ledger.contents.values()}
        return StateResponse(statements=statements, contents=contents)


def profile_of(committee, owner_name="alice"):
    """A profile that pins the committee's present roster. It has no folder, so it remembers no history."""
    nowhere = Path(os.devnull)
    owner = Principal("owner", owner_name, key_file=nowhere, tls=None)
    pins = committee.roster, committee.roster_envelope, committee.quorum
    return Profile(committee.cluster, "", "main", *pins, owner=owner, operator=None, state_dir=nowhere)


class DirectSession(Session):
    """A session of the owner with these unlocked ``keys``, by default those of alice."""

    def __init__(self, committee, keys=None, names=None):
        self.keys = keys or committee.owner
        self.direct = DirectConnection(committee, names)
        super().__init__(profile_of(committee, self.keys.name), clock=committee.clock)

    def connection(self, role=None):
        return self.direct

    async def unlocked(self, role):
        return self.keys
