"""Coordinators without a server that change the custodians' answers."""

from dataclasses import replace

import pytest

from keyquorum.cluster.profile import load_profile
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.server.calls.statements import state
from keyquorum_protos.v1 import changes_pb2 as pb
from tests.support.bed.committee import found_committee
from tests.support.bed.direct_client import DirectConnection
from tests.support.logs.missed_rosters import CORRUPT, DECEIVED
from tests.support.scenes.transitions import next_roster, vouch


class Coordinator(DirectConnection):
    """A connection that carries the statements of the custodians in ``names``, and offers ``rosters``."""

    def __init__(self, committee, rosters, names=None):
        super().__init__(committee, names)
        self.rosters = {peek_roster(each).digest: each for each in rosters}

    async def unary(self, method, request):
        if request.rosters_after:
            return pb.StateResponse(contents=self.rosters)
        return await super().unary(method, request)


@pytest.fixture
def changed(tmp_path):
    """A committee, a profile from two rosters ago, and these two rosters."""
    committee = found_committee(tmp_path)
    committee.open_all()
    (tmp_path / "pinned.json").write_bytes(committee.roster_envelope)
    (tmp_path / "coordinator-key.pem").chmod(0o600)
    (tmp_path / "profile.toml").write_text(
        'cluster = "demo"\ncoordinator = "127.0.0.1:1"\ncoordinator_name = "main"\nroster = "pinned.json"\n'
        f'roster_sha256 = "{committee.roster.digest}"\noperators = "operators.json"\nstate_dir = "state"\n[owner]\n'
        'name = "alice"\nkey = "-"\ntls_certificate = "coordinator-cert.pem"\ntls_key = "coordinator-key.pem"\n'
    )
    profile, rosters = load_profile(tmp_path / "profile.toml"), []
    for change in ({"add": ("se-1", "SE")}, {}):
        next_roster(committee, **change)
        vouch(committee)
        rosters.append(committee.roster_envelope)
    yield committee, profile, rosters
    committee.close()


class Echoing(Coordinator):
    """The corrupt custodians repeat the statement of the deceived one."""

    async def unary(self, method, request):
        answer = await super().unary(method, request)
        for name in CORRUPT if answer.statements else ():
            identity = self.committee.nodes[name].keystore.identity()
            answer.statements[name] = LedgerStatement.peek(answer.statements[DECEIVED]).sign(identity)
        return answer


def stated(committee, question, edits):
    """The statements of the custodians in ``edits``, each with these members changed."""
    envelopes = {}
    for name, members in edits.items():
        node = committee.nodes[name]
        envelopes[name] = replace(state(node, question), **members).sign(node.keystore.identity())
    return LedgerStatements(committee.roster, question, envelopes, {})
