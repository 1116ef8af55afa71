"""Brings a profile from before its cluster's migration to the present roster.

The rule is the same as for any newer roster: the operators' signatures must lead to it, and a quorum of the pinned
custodians must use it. Signatures alone would let former operators and the coordinator invent a cluster.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable

from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.profile import Profile
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster, peek_previous
from keyquorum_core.operators.succession import open_successor
from keyquorum_protos.v1 import changes_pb2 as pb
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.unverified import to_verify


class _ConnectionForRosters(ClientConnection):
    """The only connection that calls the coordinator under an older roster."""

    async def ready(self, *, patient: bool = True) -> None:
        await self.log_in_workload(patient=patient)


async def follow_migration(profile: Profile, clock: Callable[[], float] = time.time) -> None:
    """Pin the roster that the custodians use now. Raises a typed error if the cluster does not answer or prove it."""
    caller = profile.principal("owner" if profile.owner is not None else "operator")
    connection = _ConnectionForRosters(profile, caller.tls, patience=0, clock=clock)
    try:
        if not profile.roster.cluster_id:
            await _follow_to_cluster_id(connection, profile)
        await ClusterChanges(connection, profile).ask()
    finally:
        await connection.close()


async def _follow_to_cluster_id(connection: ClientConnection, profile: Profile) -> None:
    """Each statement names the cluster id, which is the digest of the first roster that has one."""
    pinned, stub = profile.roster, ChangesStub(connection.channel)
    offered = to_verify(await connection.unary(stub.State, pb.StateRequest(rosters_after=pinned.version)))
    first, chain = _chain_to_cluster_id(pinned, offered.contents.values())
    question = Question(secrets.token_hex(16), (), ())
    answer = to_verify(await connection.unary(stub.State, pb.StateRequest(question=question_message(question))))
    stating = LedgerStatements(first, question, dict(answer.statements), {}).under_any_roster
    # The offered rosters could give the attacker's keys to custodians of the same names.
    confirming = [
        custodian.id
        for custodian in pinned.custodians
        if custodian.id in stating and first.custodian(custodian.id).identity == custodian.identity
    ]
    if not profile.quorum.is_qualified(confirming):
        raise RefusedError(
            Reason.NO_QUORUM,
            "no quorum of the profile's custodians confirms the migration",
            expected=profile.quorum.words(),
            actual=", ".join(confirming) or "none of them",
        )
    profile.advance(chain)


def _chain_to_cluster_id(roster: Roster, offered: Iterable[bytes]) -> tuple[Roster, list[bytes]]:
    successors, chain = {peek_previous(envelope): envelope for envelope in offered}, []
    while not roster.cluster_id:
        if roster.digest not in successors:
            raise RefusedError(Reason.ROSTER, f"the coordinator sends no successor of roster version {roster.version}")
        chain.append(successors[roster.digest])
        roster = open_successor(chain[-1], roster)
    return roster, chain
