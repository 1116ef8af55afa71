"""Which calls a delegate may make for its team, and the listener at which workloads log in (docs/spec/delegations.md).

Custodians check delegations and tokens themselves. These checks guard what only the coordinator has.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final

import grpc
import grpc.aio
from grpc_status import rpc_status

from keyquorum_coordinator.api.certificates import load_authority
from keyquorum_coordinator.config import CoordinatorConfig, Trust
from keyquorum_coordinator.sharing.teams import Teams
from keyquorum_core import workloads
from keyquorum_core.changes.delegations import (
    ACTIONS,
    DECRYPT,
    ENCRYPT,
    RESULTS,
    STORE,
    SUBMIT,
    USE_DATA,
    Delegation,
    Delegations,
    no_delegation,
    only_the_teams_key,
)
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.workloads import WORKLOAD, Login
from keyquorum_protos.v1 import workloads_pb2 as pb
from keyquorum_protos.v1 import workloads_pb2_grpc as rpc
from keyquorum_runtime.rpc.errors import to_status
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from keyquorum_runtime.rpc.key_exchange import HybridOnly
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.connections import open_server_credentials, server_options
from keyquorum_runtime.tls.pairs import dates_of

_LONGEST_CERTIFICATE: Final = 3600
_MAX_LOGINS: Final = 64
_NEEDS: Final = {
    method: actions
    for actions, methods in (
        (
            ACTIONS,
            "Cluster/Describe Cluster/Status Cluster/ListWorkers Cluster/CheckClassification Keys/List Keys/Get"
            " Keys/ListEpochs Keys/Derive Sealing/GetKey Changes/State Changes/Enter"
            " DataNotices/List",
        ),
        ((SUBMIT,), "Jobs/Submit Jobs/Open Jobs/Commit Jobs/Cancel Artifacts/Upload Artifacts/Place Channels/Connect"),
        (
            (SUBMIT, RESULTS),
            "Jobs/Get Jobs/List Jobs/Watch Jobs/ReadLog Jobs/GetOutcome Jobs/GetRelease Jobs/GetTelemetry"
            " Artifacts/Stat Artifacts/Download Artifacts/Locate",
        ),
        ((USE_DATA, DECRYPT, STORE), "Sealing/FindData Sealing/ListGrants DataStore/Get DataStore/List"),
        ((SUBMIT,), "Software/Reserve Software/Locate Software/Write Software/GetSecret Software/PutSecret"),
        ((ENCRYPT,), "Keys/Stock"),
        ((DECRYPT, STORE), "DataStore/Locate DataStore/Read"),
        (
            (STORE,),
            "DataStore/Announce DataStore/ListBlocks DataStore/Write DataStore/Complete DataStore/Remove Jobs/Delete"
            " DataNotices/ListUses DataStore/GetOutputs",
        ),
    )
    for method in methods.split()
}
"""The calls of delegates, each with the actions of which one is needed. All other calls need the team's own key."""
_log = logger()
_dates_of = lru_cache(maxsize=4096)(dates_of)


class DelegateAccess(rpc.WorkloadsServicer):
    """``check_standing`` gets an owner's fingerprint, and refuses a revoked one."""

    def __init__(
        self,
        teams: Teams,
        config: CoordinatorConfig,
        trust: Trust,
        check_standing: Callable[[str], Awaitable[None]],
        clock: Callable[[], float],
    ) -> None:
        self._teams = teams
        self._config = config
        self._cluster_id = trust.roster.cluster_id
        self._check_standing = check_standing
        self._clock = clock

    async def is_team(self, owner: str) -> bool:
        """Whether this owner has ever listed delegations."""
        return await self._teams.of(owner) is not None

    async def acting(
        self, peer: AuthenticatedPeer, owner: str, method: str, *, is_open: bool = False
    ) -> AuthenticatedPeer:
        """The caller as a delegate of ``owner``. Raises ``DELEGATION``, ``EXPIRED``, ``REVOKED`` and ``NO_QUORUM``."""
        now = int(self._clock())
        if peer.role == WORKLOAD:
            # A connection outlasts the certificate with which it began. Only its open calls may go on.
            if not is_open and now >= _dates_of(peer.certificate)[1]:
                raise RefusedError(Reason.EXPIRED, "the workload's token has expired", next_step="Get a new one.")
            team, found = await self._find(owner, "this workload", lambda each: _tls_name(owner, each) == peer.name)
        else:
            team, found = await self._find(owner, peer.name, lambda each: not each.issuer and each.name == peer.name)
        found.require_in_date(now)
        needed = _NEEDS.get(method.removeprefix("/keyquorum.v1."), ())
        if not needed:
            raise only_the_teams_key(owner)
        if set(needed).isdisjoint(found.actions):
            found.require_action(needed[0])
        # Revoking an owner suspends its delegations, and those to it.
        for fingerprint in filter(None, (team.identity.fingerprint, found.fingerprint)):
            await self._check_standing(fingerprint)
        return replace(peer, role="owner", name=owner, actor=found.name, delegation=found, team=team.identity)

    async def _find(self, owner: str, who: str, fits: Callable[[Delegation], bool]) -> tuple[Delegations, Delegation]:
        for doubted in (False, True):
            team = await self._teams.of(owner, doubted=doubted)
            found = None if team is None else next(filter(fits, team.delegations), None)
            if team is not None and found is not None:
                await self._teams.require_after_loss(team, found)
                return team, found
        raise no_delegation(owner, who)

    async def LogIn(self, request: pb.LogInRequest, context: Any) -> pb.LogInResponse:
        try:
            return pb.LogInResponse(certificate=await self._log_in(await asyncio.to_thread(Login.open, request.login)))
        except KeyquorumError as error:
            await context.abort_with_status(rpc_status.to_status(to_status(error)))
            raise

    async def _log_in(self, login: Login) -> bytes:
        delegate, now = login.delegate, int(self._clock())
        if login.cluster_id != self._cluster_id:
            raise RefusedError(
                Reason.TOKEN, "the login is for another cluster", expected=self._cluster_id, actual=login.cluster_id
            )
        token = workloads.read_token(delegate.token)
        own = workloads.audience(self._cluster_id, workloads.COORDINATOR)
        wanted = own if token.is_for(own) else workloads.audience(self._cluster_id, delegate.identity.fingerprint)
        # The token comes first, so that strangers learn nothing about teams.
        try:
            (await self._teams.issuer(delegate.issuer, now)).verify(token, wanted, now)
        except RefusedError:
            (await self._teams.issuer(delegate.issuer, now, doubted=True)).verify(token, wanted, now)
        team, found = await self._find(login.owner, delegate.name, lambda each: each.name == delegate.name)
        found.require_delegate(delegate, now)
        found.require_claims(token)
        await self._check_standing(team.identity.fingerprint)
        seconds = min(workloads.token_end(token) - now, _LONGEST_CERTIFICATE)
        authority = await asyncio.to_thread(load_authority, self._config)
        made = authority.certify_briefly(
            self._config.cluster, WORKLOAD, _tls_name(login.owner, found), login.signing_request, now, seconds
        )
        subject, identity = ascii(token.claim("sub"))[:300], delegate.identity.fingerprint
        _log.info("workload.logged_in", owner=login.owner, delegate=found.name, subject=subject, identity=identity)
        return made


@lru_cache(maxsize=4096)
def _tls_name(owner: str, delegation: Delegation) -> str:
    """It covers what a login has proved. So a workload stays connected when its rights or their end change."""
    proved = [owner, delegation.name, delegation.issuer, dict(delegation.claims)]
    return hashlib.sha256(jcs.dumps(proved)).hexdigest()[:32]


def listen(delegates: DelegateAccess, address: str, trust: Trust) -> tuple[grpc.aio.Server, int]:
    """A server for logins that is not started yet, and its port. Raises ``UNAVAILABLE``."""
    limits = {
        "grpc.max_receive_message_length": Login.MAX_ENVELOPE + 1024,
        "grpc.max_connection_age_ms": 60_000,
        "grpc.max_connection_age_grace_ms": 30_000,
    }
    server = grpc.aio.server(
        interceptors=[HybridOnly()],
        options=list((dict(server_options()) | limits).items()),
        maximum_concurrent_rpcs=_MAX_LOGINS,
    )
    rpc.add_WorkloadsServicer_to_server(delegates, server)
    try:
        return server, server.add_secure_port(address, open_server_credentials(trust.tls))
    except RuntimeError:
        raise UnavailableError(
            Reason.UNAVAILABLE,
            f"can't listen on {address}",
            next_step="Check that workloads_listen belongs to this machine and that no other process uses the port",
        ) from None
