"""Whether the custodians' newest backups would bring back every epoch that is in use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from keyquorum.admin.status.health import CustodianHealth, KeyHealth


@dataclass(frozen=True, slots=True)
class BackupHealth:
    """The backups that the custodians report having made. Nothing checks that the files still exist."""

    made_at: Mapping[str, int | None]
    """For each custodian, the unix time of its newest backup with seeds: 0 if it has none, and None if it has not
    reported."""
    uncovered: tuple[tuple[str, int], ...]
    """The epochs, as key id and number, whose seeds are not in the newest backups of a quorum."""
    verified: bool
    """Whether every custodian that is counted here has just signed its report."""
    coordinator: int | None = None
    """Like ``made_at``, for the coordinator's backup. This value is unverified."""

    @property
    def covered(self) -> bool:
        """Whether the backups of a quorum cover every epoch in use."""
        return not self.uncovered

    def as_dict(self, now: int) -> dict[str, object]:
        """The same data as a dictionary for JSON, with the ages at ``now``."""
        return {
            "custodians": {name: _age(made_at, now) for name, made_at in self.made_at.items()},
            "coordinator": _age(self.coordinator, now),
            "covered": self.covered,
            "uncovered": [{"key_id": key_id, "epoch": epoch} for key_id, epoch in self.uncovered],
            "verified": self.verified,
        }


def backup_health(
    custodians: Sequence[CustodianHealth], keys: Sequence[KeyHealth], coordinator: int | None = None
) -> BackupHealth:
    """Canaries protect no data, so they need no backup."""
    uncovered = [(key.key_id, key.epoch) for key in keys if not key.canary and not _is_covered(key, custodians)]
    return BackupHealth(
        made_at={custodian.custodian: custodian.backup_at for custodian in custodians},
        uncovered=tuple(sorted(uncovered)),
        verified=all(custodian.verified for custodian in custodians if custodian.backup_at is not None),
        coordinator=coordinator,
    )


def _age(made_at: int | None, now: int) -> dict[str, int | None]:
    return {"made_at": made_at, "age_seconds": max(0, now - made_at) if made_at else None}


def _is_covered(key: KeyHealth, custodians: Sequence[CustodianHealth]) -> bool:
    if key.record is None:
        return False
    rule = key.record.quorum
    holders = [custodian.custodian for custodian in custodians if custodian.has_backup_of(key.key_id, key.epoch)]
    return rule.is_qualified(name for name in holders if name in rule.ids)
