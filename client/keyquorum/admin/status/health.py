"""The parts of a cluster's status: the health of custodians, keys, the roster and the ledger, and the drills."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace

from keyquorum.cluster.keys import KeyRecord
from keyquorum_core.encoding.names import MAX_EPOCHS
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_core.survival import Survival
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2
from keyquorum_runtime.readiness.calendar import CalendarEntry
from keyquorum_runtime.readiness.crashes import CrashReport
from keyquorum_runtime.readiness.serving import PAUSED, backup_lacks, in_words, is_in_backup, why_not_serving


@dataclass(frozen=True, slots=True)
class OperatorRecoveryNotice:
    """A custodian's announcement of new operators, because the current ones have lost their keys.

    The custodian may sign the new operators' roster from ``signable_at`` on. Times are unix seconds. ``signed_at`` is 0
    until it has signed.
    """

    roster_sha256: str
    differences: tuple[str, ...]
    """The changes in the new roster, one text for each, with complete fingerprints."""
    announced_at: int
    signable_at: int
    signed_at: int


@dataclass(frozen=True, slots=True)
class CustodianHealth:
    """The health of one custodian.

    If ``verified`` is true, the custodian has just signed its state and its epochs. Otherwise the coordinator reports
    them. The circuit, the latencies, the last error and the clock skew are always unverified.

    Latencies are in milliseconds, and are 0 before the first release. Times are unix seconds, with 0 for never.
    ``clock_skew_ms`` is the difference from the coordinator's clock.
    """

    custodian: str
    jurisdiction: str
    reachable: bool
    circuit: str
    latency_ms: float
    latency_p95_ms: float
    last_error: str
    clock_skew_ms: int
    why: str = ""
    """Why the custodian is not serving. Empty if it is."""
    described_at: int = 0
    version: str = ""
    sealed: bool = False
    scheme: str = ""
    """The sealing scheme of its keystore."""
    restored: bool = False
    """Whether it was restored from a backup. It then serves nothing until enough other custodians have sent recovery
    statements."""
    waits_for: str = ""
    """The custodian's own explanation of why it is not serving, such as a full disk. Empty if it is serving."""
    unheard: tuple[str, ...] = ()
    """The custodians that had sent no recovery statement when its admin returned it to service from a backup."""
    roster_version: int = 0
    roster_digest: str = ""
    ledger_size: int = 0
    ledger_witnessed_at: int = 0
    ledger_alarms: int = 0
    revocations_version: int = 0
    trusts_development_hardware: bool = False
    holds: Mapping[tuple[str, int], str] = field(default_factory=dict)
    """The epochs whose seeds it holds, as certificate digests by key id and epoch."""
    operator_recovery: OperatorRecoveryNotice | None = None
    ledger_warnings: tuple[str, ...] = ()
    """Its warnings to its own admin about rosters, new ledgers and its disk."""
    verified: bool = False
    ends: tuple[CalendarEntry, ...] = ()
    """The expiries of its documents, grace periods and collateral."""
    refuses_workers: str = ""
    """Why it cannot accept attestation evidence from any worker. Empty if it can."""
    quarantines: int = 0
    policy_version: int = 0
    policy_digest: str = ""
    """The SHA-256 of the policy bundle that it uses. Empty if it has none."""
    backup_at: int | None = None
    """When it made its newest backup with seeds: 0 for never, and None if it has not reported."""
    backup_lacks: tuple[str, ...] | None = None
    """``KEY/EPOCH`` for each of its epochs that this backup lacks. None if there is no backup, or if it lacks too many
    to list."""
    crashing_tasks: tuple[CrashReport, ...] = ()
    """Its background tasks that keep crashing."""

    def has_backup_of(self, key_id: str, epoch: int) -> bool:
        """Whether the custodian's newest backup contains its seeds for this epoch."""
        return (key_id, epoch) in self.holds and is_in_backup(self.backup_lacks, key_id, epoch)

    @property
    def why_in_words(self) -> str:
        """:attr:`why` as readable text, which says "locked" where programs see ``sealed``."""
        return in_words(self.why)

    @property
    def state_is_signed(self) -> bool:
        """Whether the custodian itself has signed :attr:`why`. The coordinator can pause a custodian that has
        signed."""
        return self.verified and self.why != PAUSED

    @property
    def serving(self) -> bool:
        """Whether it can currently release the keys that it holds."""
        return not self.why

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        out = asdict(replace(self, holds={}))
        out["holds"] = [{"key_id": key_id, "epoch": epoch} for key_id, epoch in sorted(self.holds)]
        out["serving"] = self.serving
        return out


def custodian_health(entry: RosterCustodian, said: pb.CustodianStatus | None, now: int) -> CustodianHealth:
    """The health of a custodian of the roster. ``now`` is the coordinator's time."""
    if said is None:
        said = pb.CustodianStatus(health=pb.CustodianHealth(last_error="not mentioned by the coordinator"))
    health, described = said.health, said.described
    return CustodianHealth(
        custodian=entry.id,
        jurisdiction=entry.jurisdiction,
        reachable=health.reachable,
        circuit=health.circuit[:16] or "unknown",
        latency_ms=health.latency_ms,
        latency_p95_ms=health.latency_p95_ms,
        last_error=health.last_error[:512],
        clock_skew_ms=health.clock_skew_ms,
        why=why_not_serving(said, now),
        described_at=said.described_at,
        version=described.version[:64],
        sealed=described.sealed,
        scheme=described.scheme[:32],
        restored=described.restored,
        waits_for=described.waits_for[:512],
        unheard=tuple(name[:32] for name in described.unheard[:64]),
        roster_version=described.roster_version,
        roster_digest=described.roster_digest[:64],
        ledger_size=described.ledger_size,
        ledger_witnessed_at=described.ledger_witnessed_at,
        ledger_alarms=described.ledger_alarms,
        revocations_version=described.revocations_version,
        trusts_development_hardware=described.trusts_development_hardware,
        holds={
            (each.key_id[:64], each.epoch): each.certificate_digest[:64]
            for each in described.keys[:MAX_EPOCHS]
            if each.state in ("active", "retired")
        },
        operator_recovery=_recovery(described) if described.HasField("operator_recovery") else None,
        ledger_warnings=tuple(each[:512] for each in described.ledger_warnings[:8]),
        ends=tuple(map(CalendarEntry.read, described.ends[:256])),
        refuses_workers=described.refuses_workers[:512],
        quarantines=described.quarantines,
        policy_version=described.policy_version,
        policy_digest=described.policy_digest[:64],
        backup_at=described.backup.made_at if described.HasField("backup") else None,
        backup_lacks=backup_lacks(described.backup),
        crashing_tasks=CrashReport.read(described.crashing_tasks),
    )


def _recovery(described: custodian_pb2.DescribeResponse) -> OperatorRecoveryNotice:
    said = described.operator_recovery
    return OperatorRecoveryNotice(
        said.roster_digest[:64],
        tuple(line[:256] for line in said.differences[:256]),
        said.announced_at,
        said.signable_at,
        said.signed_at,
    )


@dataclass(frozen=True, slots=True)
class KeyHealth:
    """The health of one epoch of a key.

    If ``verified`` is true, a quorum has just signed the epoch's state and the facts in ``record``. Otherwise the state
    comes from the coordinator or from too few custodians. ``lacking`` lists each custodian of the committee that does
    not serve the epoch, with the reason.
    """

    key_id: str
    epoch: int
    state: str
    created_at: int
    retired_at: int
    record: KeyRecord | None
    """None if the certificate is invalid or missing."""
    survival: Survival | None
    lacking: Mapping[str, str]
    problem: KeyquorumError | None
    verified: bool = False
    replaced: tuple[str, ...] = ()
    """The holders that have left the roster or changed their keys since the epoch was created, as far as the profile's
    rosters show."""

    @classmethod
    def unverified(cls, said: pb.EpochStatus, problem: KeyquorumError) -> KeyHealth:
        """An epoch without a valid certificate."""
        return cls(said.key_id[:64], said.epoch, said.state[:32], 0, said.retired_at, None, None, {}, problem)

    @property
    def active(self) -> bool:
        """Whether new jobs use this epoch."""
        return self.state == "active"

    @property
    def canary(self) -> bool:
        """Whether the key is only for drills, which may deliberately deprive it of its quorum."""
        return self.record is not None and self.record.policy.canary

    @property
    def stale(self) -> tuple[str, ...]:
        """Custodians that serve, but lack this epoch."""
        return tuple(name for name, why in self.lacking.items() if why.startswith("stale"))

    @property
    def rotates_at(self) -> int:
        """When the key's policy rotates it, in unix seconds. 0 for never."""
        after = self.record.policy.rotate_after_seconds if self.record is not None and self.active else 0
        return self.created_at + after if after else 0

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {
            "key_id": self.key_id,
            "epoch": self.epoch,
            "state": self.state,
            "created_at": self.created_at,
            "retired_at": self.retired_at,
            "rotates_at": self.rotates_at,
            "canary": self.canary,
            "rule": self.record.quorum.rule if self.record is not None else None,
            "committee": list(self.record.quorum.ids) if self.record is not None else [],
            "certificate_sha256": self.record.certificate_sha256 if self.record is not None else "",
            "survival": self.survival.as_dict() if self.survival is not None else None,
            "lacking": dict(self.lacking),
            "stale": list(self.stale),
            "replaced": list(self.replaced),
            "verified": self.verified,
            "problem": self.problem.as_dict() if self.problem is not None else None,
        }


@dataclass(frozen=True, slots=True)
class RosterHealth:
    """The pinned roster. ``expires_at`` is in unix seconds."""

    version: int
    digest: str
    expires_at: int

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class LedgerHealth:
    """The state of the ledger, as the coordinator and the custodians report it.

    ``size`` is the number of leaves in the newest checkpoint, ``witnessed_size`` in the newest one that a quorum
    cosigned. ``witnessed_at`` is the last time when a quorum had cosigned. Times are unix seconds, 0 for never.
    """

    size: int
    signed_at: int
    witnessed_size: int
    witnessed_at: int
    state: str = ""
    """``current``, ``asking``, ``standby``, ``behind`` or ``forked`` (``docs/guides/coordinator/ledger.md``).
    Empty with a coordinator of 0.1.
    """
    problem: str = ""
    """The reason why the coordinator does not write to the ledger, and the next step. Empty if it writes."""

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class DrillHistory:
    """The last and next runs of one kind of drill. Times are unix seconds, 0 for never."""

    kind: str
    last_passed: int
    last_run: int
    next_run: int

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)
