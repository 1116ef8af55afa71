"""Computes the health of all epochs. Only this part of a status grows, so it is computed again only after a change."""

from __future__ import annotations

from collections.abc import MutableMapping
from dataclasses import dataclass, replace
from functools import lru_cache

from keyquorum.connection import Connection
from keyquorum.operators.keys import KeyRecord, list_epochs
from keyquorum.profile import Profile
from keyquorum.status.findings import Finding, key_findings
from keyquorum.status.health import CustodianHealth, KeyHealth, custodian_health
from keyquorum_core.encoding.names import MAX_EPOCHS
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.survival import survival
from keyquorum_protos.v1 import coordinator_pb2 as pb

__all__ = ["KeysStatus"]

_SETTLING = 30  # seconds, for the end of a ceremony and for differences between clocks
_TOO_NEW = "no report since this epoch was made"
_survival = lru_cache(maxsize=256)(survival)  # almost all epochs have the same rule and custodians


@dataclass(frozen=True, slots=True)
class KeysStatus:
    """Custodians and epochs in one status. A coordinator that gets ``digest`` leaves out epochs that did not change."""

    digest: str = ""
    epochs: tuple[pb.EpochStatus, ...] = ()
    custodians: tuple[CustodianHealth, ...] = ()
    keys: tuple[KeyHealth, ...] = ()
    findings: tuple[Finding, ...] = ()
    settled: bool = False
    """Whether the keys' health changes only with the digest and with the custodians that serve."""

    async def updated(
        self,
        message: pb.ClusterStatusResponse,
        connection: Connection,
        profile: Profile,
        certificates: MutableMapping[str, KeyRecord],
        *,
        patient: bool,
    ) -> KeysStatus:
        """The status after ``message``, the answer to a request with this digest.

        ``certificates`` has the verified epochs by digest. Missing ones are fetched, verified and added."""
        said = {each.health.custodian: each for each in message.custodians}
        custodians = tuple(custodian_health(each, said.get(each.id), message.now) for each in profile.roster.custodians)
        epochs = tuple(message.epochs[:MAX_EPOCHS])
        if self.digest and self.digest == message.keys_digest:
            epochs, holds = self.epochs, {each.custodian: each.holds for each in self.custodians}
            custodians = tuple(replace(each, holds=holds.get(each.custodian, {})) for each in custodians)
            if self.settled and [each.why for each in custodians] == [each.why for each in self.custodians]:
                return replace(self, custodians=custodians)
        problems: dict[str, KeyquorumError] = {}
        for key_id in sorted({each.key_id for each in epochs if each.certificate_digest not in certificates}):
            try:
                for record in await list_epochs(connection, profile, key_id, patient=patient):
                    certificates[record.certificate_sha256] = record
            except (MalformedError, RefusedError, StateError) as error:
                problems[key_id] = error  # the status still shows the other keys
        keys = tuple(
            _key_health(each, certificates.get(each.certificate_digest), problems.get(each.key_id), custodians)
            for each in epochs
        )
        findings = tuple(finding for key in keys for finding in key_findings(key))
        settled = not any(key.problem or _TOO_NEW in key.lacking.values() for key in keys)
        return KeysStatus(message.keys_digest[:64], epochs, custodians, keys, findings, settled)


def _key_health(
    said: pb.EpochStatus,
    record: KeyRecord | None,
    problem: KeyquorumError | None,
    custodians: tuple[CustodianHealth, ...],
) -> KeyHealth:
    if record is None or (record.key_id, record.epoch) != (said.key_id, said.epoch):
        problem = problem or RefusedError(
            Reason.CEREMONY, "the coordinator sent no certificate of this epoch", expected=said.certificate_digest[:64]
        )
        return KeyHealth.unverified(said, problem)
    health = {each.custodian: each for each in custodians}
    lacking: dict[str, str] = {}
    for name in record.quorum.ids:
        why = _why_not(health.get(name), record, name in said.stale)
        if why:
            lacking[name] = why
    serving = [name for name in record.quorum.ids if name not in lacking]
    return KeyHealth(
        key_id=record.key_id,
        epoch=record.epoch,
        state=said.state[:32],
        created_at=record.created_at,
        retired_at=said.retired_at,
        record=record,
        survival=_survival(record.quorum, tuple(serving)),
        lacking=lacking,
        problem=None,
    )


def _why_not(custodian: CustodianHealth | None, record: KeyRecord, known_stale: bool) -> str:
    """The reason why a custodian of the epoch's committee does not serve the epoch. Empty if it does."""
    if custodian is None:
        return "no longer in the roster"
    if not custodian.serving:
        return custodian.why
    holds = custodian.holds.get((record.key_id, record.epoch))
    missed = known_stale or custodian.custodian in record.absent
    if holds is None and not missed and custodian.described_at < record.created_at + _SETTLING:
        return _TOO_NEW
    if holds is None:
        return "stale: it has no seeds of this epoch" + (" and needs a repair" if known_stale else "")
    if holds != record.certificate_sha256:
        return "it has another certificate of this epoch"
    return ""
