"""Describes a custodian, for coordinators and for its admin.

Coordinators ask every few seconds, and the thread that answers also releases keys. So the list of epochs is written
again only after a change, and left out for a coordinator that has it.
"""

from __future__ import annotations

import hashlib
import secrets
from collections import Counter
from collections.abc import Iterable
from typing import Final

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.changes.epochs import CATALOGUE, ERASED
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.migration.epoch_lists import HELD, IMPORTED
from keyquorum_core.policy.bundle import POLICY_KIND, policy_kind
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian import __version__
from keyquorum_custodian.backup.records import newest_backup, record_version
from keyquorum_custodian.dry_runs import expiries as outlook
from keyquorum_custodian.keys.certificates import Certificates
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.server.calls.operator_recovery import state_message
from keyquorum_custodian.server.calls.release_stream import MAX_GROUP
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import EpochList

_MAX_LACKING: Final = 256
_MAX_BUSY: Final = 256


class CustodianDescriber:
    """The description of one custodian."""

    def __init__(self, node: CustodianNode) -> None:
        self._node = node
        self._process = secrets.token_hex(8)
        self._version = -1
        self._keys: list[pb.KeyEpoch] = []
        self._listed: tuple[object, str, bytes] = None, "", b""
        self._backup: tuple[object, pb.NewestBackup] = None, pb.NewestBackup()

    def attachments(self) -> tuple[bytes, str, bytes]:
        """What a statement about the status covers: the description without keys, and the digest and the bytes of the
        list of epochs."""
        node = self._node
        size = node.changes.stated_size
        version = node.epochs.version, node.changes.at(CATALOGUE.tag, size), node.changes.restricting(IMPORTED)
        if self._listed[0] != version:
            data = _epoch_list(node).SerializeToString()
            self._listed = version, hashlib.sha256(data).hexdigest(), data
        return _describe(node, (), "", self.backup()).SerializeToString(), *self._listed[1:]

    def describe(self, known: str = "", *, with_busy_owners: bool = False) -> pb.DescribeResponse:
        """Describe the custodian as it is now. ``known`` is the ``keys_digest`` that the caller has."""
        if self._version != self._node.epochs.version:
            self._version = self._node.epochs.version
            self._keys = [
                pb.KeyEpoch(
                    key_id=held.key_id,
                    epoch=held.epoch,
                    state=held.state,
                    seeds=len(held.indices),
                    certificate_digest=held.certificate_digest,
                    created_at=held.created_at,
                    retired_at=held.retired_at or 0,
                )
                for held in self._node.epochs.all()
            ]
        digest = f"{self._process}-{self._version}"
        described = _describe(self._node, self._keys if known != digest else (), digest, self.backup())
        busy = self._node.gate.checks.own.quota.busy(described.now) if with_busy_owners else {}
        for owner, releases in Counter(busy).most_common(_MAX_BUSY):
            described.busy_owners.add(owner=owner, releases=releases)
        return described

    def backup(self) -> pb.NewestBackup:
        """When the newest backup was made, and which epochs it lacks."""
        version = self._node.epochs.version, record_version(self._node.keystore)
        if self._backup[0] != version:
            self._backup = version, _newest_backup(self._node)
        return self._backup[1]


def _newest_backup(node: CustodianNode) -> pb.NewestBackup:
    backup = newest_backup(node.keystore)
    if backup is None:
        return pb.NewestBackup()
    held = {(epoch.key_id, epoch.epoch) for epoch in node.epochs.all() if not epoch.policy.canary}
    lacking = [f"{key_id}/{epoch}" for key_id, epoch in sorted(held.difference(backup.epochs))]
    return pb.NewestBackup(made_at=backup.made_at, lacks=lacking[:_MAX_LACKING], lacks_more=len(lacking) > _MAX_LACKING)


def _lacking(node: CustodianNode) -> list[str]:
    """``KEY/EPOCH`` of each epoch that exists by the ledger, and that this custodian does not hold."""
    changes = node.changes
    named = changes.values_of(CATALOGUE, changes.stated_size)
    # A continuation could leave out the import, so that the coordinator can hide these epochs again.
    for log, _ in changes.logs():
        if (imported := log.at(IMPORTED.tag, MAX_INTEGER)) is not None:
            named += [each.rsplit("/", 2)[0] for each in log.values_at(imported.index) if each.endswith(HELD)]
    erased = {name for each in named if (name := each.removesuffix(f" {ERASED}")) != each}
    held = {f"{each.key_id}/{each.epoch}" for each in node.epochs.all()}
    return sorted({each.partition(" ")[0] for each in named} - erased - held)


def _epoch_list(node: CustodianNode) -> EpochList:
    message, positions = EpochList(lacking=_lacking(node)), dict[tuple[str, KeyPolicy, str, tuple[str, ...]], int]()
    for held in sorted(node.epochs.all(), key=lambda held: (held.key_id, held.epoch)):
        terms = held.suite, held.policy, held.facts.roster_digest, held.facts.absent
        message.epochs.add(
            key_id=held.key_id,
            epoch=held.epoch,
            certificate_digest=held.certificate_digest,
            ceremony_id=held.ceremony_id,
            created_at=held.created_at,
            retired_at=held.retired_at or 0,
            terms=positions.setdefault(terms, len(positions)),
        )
    rosters = Certificates(node.keystore)
    for suite, policy, roster_digest, absent in positions:
        quorum = rosters.roster(roster_digest).quorum_of()
        members = {
            "absent": list(absent),
            "custodians": [{"id": each.id, "jurisdiction": each.jurisdiction} for each in quorum.committee],
            "policy": policy.as_dict(),
            "quorum": quorum.rule,
            "roster_digest": roster_digest,
            "suite": suite,
        }
        message.terms.append(jcs.dumps(members))
    return message


def _describe(
    node: CustodianNode, keys: Iterable[pb.KeyEpoch], digest: str, backup: pb.NewestBackup
) -> pb.DescribeResponse:
    revoked, announced = node.bulletins.accepted(REVOCATIONS), node.operator_recovery.announced
    inventory = node.bulletins.last(INVENTORY)
    policy = node.bulletins.accepted(node.bulletins.kind_of(POLICY_KIND))
    engine = node.bulletins.last(policy_kind(node.gate.checks.policy.role))
    return pb.DescribeResponse(
        reads_file_names=sorted(engine.reads_file_names)[:1024] if engine else (),
        policy_file_names=[name for name in engine.file_names if len(name) <= 128][:256] if engine else (),
        regions=sorted({each.region for each in inventory.machines.values()})[:1024] if inventory else (),
        release_group=MAX_GROUP,
        releases_per_owner_per_hour=node.config.releases_per_owner_per_hour,
        custodian=node.config.id,
        jurisdiction=node.config.jurisdiction,
        cluster=node.config.cluster,
        roster_version=node.roster.version,
        roster_digest=node.roster_digest,
        keys=keys,
        keys_digest=digest,
        trusts_development_hardware=node.trusts_development,
        version=__version__,
        now=int(node.clock()),
        ledger_size=node.witness.size,
        ledger_witnessed_at=node.witness.witnessed_at,
        ledger_alarms=len(node.witness.open_alarms),
        revocations_version=revoked.version if revoked is not None else 0,
        revocations_digest=revoked.digest if revoked is not None else "",
        scheme=str(node.keystore.scheme),
        restored=node.restore_state.restored,
        ledger_decided_at=node.witness.decided_at,
        max_decision_age=node.config.max_decision_age,
        ledger_vouchers=[
            pb.LedgerVoucher(name=name, until=until) for name, until in node.witness.vouched_until.items()
        ],
        waits_for=outlook.obstacle(node),
        refuses_workers=outlook.obstacle_for_workers(node),
        ends=outlook.ends(node),
        quarantines=node.quarantine.in_force,
        policy_version=policy.version if policy is not None else 0,
        policy_digest=policy.digest if policy is not None else "",
        card=node.offer,
        backup=backup,
        unheard=node.restore_state.unheard,
        ledger_warnings=node.ledger_warnings(),
        crashing_tasks=node.crashes.crashing(),
        operator_recovery=state_message(announced) if announced is not None else None,
    )
