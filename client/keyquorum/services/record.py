"""The record of a service: what its owner signed, and the state that the coordinator reports."""

from __future__ import annotations

from dataclasses import asdict, dataclass

EARLIER = "of an earlier identity"


@dataclass(frozen=True, slots=True)
class ServiceRecord:
    """A service, and how many agents run it.

    The owner signed the fields up to ``not_after`` (unix seconds). The others are reported by the coordinator and are
    unverified.
    """

    id: str
    name: str
    manifest_sha256: str
    key_id: str
    epoch: int
    not_after: int
    state: str
    """``active``, ``ended`` or ``revoked``, or ``pending`` until a new service is committed to the ledger. A service
    does not run in three further states: ``of an earlier identity`` with the owner's name that was not transferred,
    ``not passed on`` in a transfer, and ``needs a new signature`` after a recovery of the cluster."""
    replicas: int | None
    """The maximum number of agents that may run the service, or None for no limit."""
    running: tuple[str, ...]
    """``WORKER/INSTANCE`` of each agent that has a lease."""
    problem: str
    """Why the latest request of an agent failed, if it did."""
    warning: str = ""
    """Why the service should be updated, if it should."""
    stopped: str = ""
    """Which agent stopped last, and why."""
    stopped_at: int = 0
    """When that agent stopped, in unix seconds."""
    starting: tuple[str, ...] = ()
    """The agents in ``running`` that are still downloading files, installing packages, or waiting for their port to
    open."""
    expected: tuple[str, ...] = ()
    """The agents that have no lease yet, but have asked for one or were asked to try this version."""

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)
