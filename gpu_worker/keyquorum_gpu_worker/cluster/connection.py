"""The worker's connection to the coordinator. It retries broken calls, for example while the coordinator restarts.

All calls of the worker are idempotent, so they can be repeated. Errors that the coordinator itself returned are not
retried, unless it sends the worker to another coordinator. Every answer is :class:`UnverifiedValue`.
"""

from __future__ import annotations

import grpc
import grpc.aio

from keyquorum_core.cache import Cache
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import Roster
from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_protos.v1 import coordinator_pb2_grpc as rpc
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from keyquorum_protos.v1.collateral_pb2_grpc import CollateralStub
from keyquorum_runtime.caller.connection import CoordinatorConnection
from keyquorum_runtime.caller.other_coordinators import places_of
from keyquorum_runtime.rpc.retry import BROKEN, Backoff
from keyquorum_runtime.rpc.turning_away import turned_away
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.caller_tls import CallerTls
from keyquorum_runtime.tls.pairs import dns_name
from keyquorum_runtime.tls.tls_files import TlsFiles

PATIENCE_SECONDS = 120.0
"""How long the coordinator may be unreachable during a job before the worker gives up the job."""
QUEUE_SECONDS = 60.0
"""The deadline of reports and telemetry. A busy coordinator accepts calls in the order of their arrival. So if a call's
deadline is shorter than that queue, each repetition expires in it too."""
_TRANSIENT = (*BROKEN, grpc.StatusCode.DEADLINE_EXCEEDED)


class CoordinatorLink(CoordinatorConnection):
    """The coordinator's services over one channel with mutual TLS. The roster contains the coordinator's
    certificate. The worker's own certificate is renewed in the last third of its lifetime.

    Raises :class:`RefusedError` (``EXPIRED``, ``NOT_YET_VALID``) if one of the two certificates is not valid now."""

    def __init__(
        self, config: WorkerConfig, roster: Roster, files: TlsFiles, *, patience: float = PATIENCE_SECONDS
    ) -> None:
        self._patience = patience
        self.config = config
        self._others = places_of(config.cluster, config.other_coordinators)
        tls = CallerTls(
            files,
            *self._place(roster),
            peer=self._peer,
            remedy="Put the newest roster into the worker's folder.",
            others=self._others,
            report=logger().info,
        )
        super().__init__(tls)
        self.workers = rpc.WorkersStub(self.channel)
        self.collateral = CollateralStub(self.channel)
        self.changes = ChangesStub(self.channel)
        self.confirmed: Cache[str, bool] = Cache(1024)
        """The digests of the epoch certificates that custodians have confirmed over this connection."""

    def follow(self, roster: Roster) -> None:
        """For new calls, trust only this roster's certificates of the coordinator."""
        self._tls.move(*self._place(roster), peer=self._peer, others=self._others)

    def _place(self, roster: Roster) -> tuple[str, list[bytes], str]:
        config, roots = self.config, [pem.encode() for pem in roster.coordinator_tls]
        return config.coordinator, roots, dns_name(config.cluster, "coordinator", config.coordinator_name)

    @property
    def _peer(self) -> str:
        return f"coordinator {self.config.coordinator_name} at {self.config.coordinator}"

    def backoff(self) -> Backoff:
        return Backoff(self._patience)

    def error(self, error: grpc.aio.AioRpcError) -> KeyquorumError:
        """A failure of the transport is always an :class:`UnavailableError`."""
        return self.fault(error)

    def transient(self, error: grpc.aio.AioRpcError) -> bool:
        """Whether the transport failed or the coordinator is not ready, as opposed to its other errors."""
        return error.code() in _TRANSIENT and (not self.decided(error) or bool(turned_away(error)))
