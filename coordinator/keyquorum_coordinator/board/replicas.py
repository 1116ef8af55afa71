"""Issues and withdraws the certificates of the replicas of pools (docs/spec/joining.md, "Pools")."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Sequence

from keyquorum_coordinator.api.certificates import load_authority, refuse_earlier
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.documents import Document, read_members
from keyquorum_core.joining.pools import is_pool, replicas_in
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.certificates import EARLY


def certify_replica(
    config: CoordinatorConfig,
    roster: Roster | None,
    listed: Document | None,
    pool: JoinRequest,
    name: str,
    csr: bytes,
    now: int,
) -> bytes:
    """The certificate (PEM) of the replica ``name``, for a caller with the ticket of the admitted request ``pool``.
    ``listed`` is the list of members in force.

    Raises :class:`RefusedError` (``APPROVAL``, ``EXISTS``), and :class:`MalformedError` for a bad ``csr``.
    """
    memory = JoiningStore(config.directory)
    # The ticket of a single worker or of an owner must not make more workers.
    if not is_pool(pool):
        raise RefusedError(Reason.APPROVAL, f"{pool} is not a pool")
    # A thief of the ticket must not take the name of another member, or more names than the operators signed.
    if listed is None or replicas_in(read_members(listed.body)).get(name) != pool.digest:
        raise RefusedError(Reason.APPROVAL, f"the operators have not given pool {pool.name} a replica with this name")
    # A pool must not outlast the list that admits it, or the operators who signed that list.
    if roster is None or listed.verified([roster]).missing(roster) or now >= listed.expires_at:
        raise RefusedError(
            Reason.APPROVAL,
            "the list of members has expired, or lacks signatures",
            next_step="The operators renew it with `keyquorum cluster apply`.",
        )
    holder, stored = hashlib.sha256(csr).digest(), memory.get(_note(name))
    if not stored:
        stored = holder + load_authority(config).certify(pool.cluster, "worker", name, csr, now=now)
        memory.note(**{_note(name): stored})
        logger().info("board.replica_certified", pool=pool.name, worker=name)
    # A thief of the ticket must not act as a replica that exists.
    if not stored.startswith(holder):
        raise RefusedError(
            Reason.EXISTS,
            f"replica {name} has joined before, with another key",
            next_step=f"If its folder was lost, the coordinator's admin runs `keyquorum-coordinator worker forget "
            f"{name}`. Otherwise someone else has the pool's secret: replace the pool.",
        )
    return stored.removeprefix(holder)


def withdraw_replicas(config: CoordinatorConfig, names: Sequence[str], now: int) -> None:
    """Refuses the certificates of these replicas from now on, and frees their names."""
    if not names:
        return
    # A new or restored board does not know which of them have joined.
    refuse_earlier(config, "worker", names, now - EARLY + 1)
    time.sleep(1)  # a successor's certificate must be of a later second
    JoiningStore(config.directory).note(**{_note(name): b"" for name in names})


def _note(name: str) -> str:
    return f"replica {name}"
