"""Computes the health of all epochs. Only this part of a status grows, so it is computed again only after a change."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache

from keyquorum.admin.status.custodian_statements import StatusStatements
from keyquorum.admin.status.findings import idle_findings, key_findings
from keyquorum.admin.status.health import CustodianHealth, KeyHealth
from keyquorum.admin.status.replaced_holders import replaced_findings, with_replaced
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.held_epochs import EpochList, StatedEpoch
from keyquorum.cluster.keys import KeyRecord, fetch_epochs, is_imported_as_newest, may_be_older, unproven
from keyquorum.cluster.profile import Profile
from keyquorum.data.uses import some_of
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.changes.real_epochs import UnverifiedEpoch
from keyquorum_core.changes.statement import MAX_ASKED
from keyquorum_core.changes.topics import ROSTER, UPGRADED
from keyquorum_core.encoding.names import KEY_ID, MAX_EPOCHS
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.migration.epoch_lists import IMPORTED, old_key
from keyquorum_core.operators.previous_rules import previous_rules
from keyquorum_core.survival import survival
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.readiness.findings import Finding, Layer
from keyquorum_runtime.readiness.storage import REBUILDING
from keyquorum_runtime.readiness.verdicts import epochs_to_confirm
from keyquorum_runtime.rpc.unverified import to_verify

_SETTLING = 30  # seconds, for the end of a ceremony and for differences between clocks
_MAX_FETCHED = 100  # epochs; if no quorum answers, the status must not verify every certificate
_NOT_FETCHED = "its certificate was not fetched, because no quorum answers"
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
    lists: Mapping[str, EpochList] = field(default_factory=dict)
    """The custodians' signed lists of epochs, by digest. They are not sent again."""
    list_of: Mapping[str, str] = field(default_factory=dict)
    basis: tuple[str, frozenset[str]] = ("", frozenset())
    """The roster's digest, and the custodians whose lists counted."""

    async def updated(
        self,
        message: pb.ClusterStatusResponse,
        connection: ClientConnection,
        profile: Profile,
        certificates: MutableMapping[str, KeyRecord],
        stated: StatusStatements,
        *,
        patient: bool,
    ) -> KeysStatus:
        """The status after ``message``, the answer to a request with this digest.

        ``certificates`` has the verified epochs by digest. Those that no quorum lists are fetched, verified and
        added."""
        said = {each.health.custodian: each for each in message.custodians}
        custodians = tuple(stated.health(each, said.get(each.id), message.now) for each in profile.roster.custodians)
        lists, list_of = stated.lists, stated.list_of
        basis = profile.roster.digest, stated.current
        epochs = tuple(message.epochs[:MAX_EPOCHS])
        if self.digest and self.digest == message.keys_digest:
            epochs, holds = self.epochs, {each.custodian: each.holds for each in self.custodians}
            custodians = tuple(
                each if each.verified else replace(each, holds=holds.get(each.custodian, {})) for each in custodians
            )
            same = [each.why for each in custodians] == [each.why for each in self.custodians]
            # The coordinator's own reason could hide that a custodian's list no longer counts.
            if self.settled and same and (list_of, basis) == (self.list_of, self.basis):
                return replace(self, custodians=custodians)
        claimed = {(each.key_id, each.epoch): each for each in epochs if KEY_ID.fullmatch(each.key_id)}
        serves = profile.quorum.is_qualified([each.custodian for each in custodians if each.serving])
        listed = await asyncio.to_thread(stated.epochs)
        # Liars could list a real key as a canary, or with a rule that they meet alone. So a certificate must say that.
        doubted = {where: each for where, each in listed.items() if not (each.record and each.verified)}
        unlisted = [each for where, each in claimed.items() if where not in listed]
        unlisted += [_as_listed(claimed[where], each) for where, each in doubted.items() if where in claimed]
        wanted = sorted({each.key_id for each in unlisted if each.certificate_digest not in certificates})
        problems = {} if serves else _not_fetched(wanted, claimed)
        # After a total loss, it lists no keys until custodians return, and operators need this status to bring them.
        if REBUILDING in message.storage_problems and not serves:
            problems = dict.fromkeys(wanted, StateError(Reason.NO_QUORUM, _NOT_FETCHED))
        for key_id in [each for each in wanted if each not in problems]:
            try:
                for record in to_verify(await fetch_epochs(connection, profile, key_id, patient=patient)):
                    certificates[record.certificate_sha256] = record
            except (MalformedError, RefusedError, StateError) as error:
                problems[key_id] = error  # the status still shows the other keys
        fetched = filter(None, (certificates.get(each.certificate_digest) for each in unlisted))
        # A quorum of an earlier roster can sign a certificate at any time, and claim to serve an erased epoch.
        earlier = [each for each in fetched if serves and each.roster_digest != profile.roster.digest]
        denied = await unproven(connection, profile, earlier)
        keys = [
            KeyHealth.unverified(each, denied[each.certificate_digest])
            if each.certificate_digest in denied
            else _key_health(each, certificates.get(each.certificate_digest), problems.get(each.key_id), custodians)
            for each in unlisted
        ]
        # The coordinator cannot hide what a quorum holds, and one custodian cannot invent a key without a quorum.
        shown = {where: each for where, each in listed.items() if each.verified or where in claimed}
        keys += [
            _stated_health(each.record, claimed.get(where), custodians, verified=each.verified)
            for where, each in shown.items()
            if each.record and where not in doubted
        ]
        if listed:
            keys.sort(key=lambda key: (key.key_id, -key.epoch))
        keys = with_replaced(keys, profile.roster, profile.earlier)
        findings = [finding for key in keys for finding in key_findings(key)]
        findings += replaced_findings(keys)
        # The coordinator could drop the statements of some holders, and leave the epoch out of its own list.
        hidden = stated.undenied(_accounted_for(keys)) if serves else []
        incomplete = {key_id for key_id, _ in hidden}
        previous = previous_rules(profile.roster, profile.earlier.get, int(time.time()))
        complete = [key for key in keys if key.active or key.key_id not in incomplete]
        findings += idle_findings(complete, profile.quorum, previous)
        if hidden:
            names = some_of([f"{key_id} epoch {epoch}" for key_id, epoch in hidden])
            text = (
                f"the list may be incomplete or wrong: some custodians know {names}, and too few confirm or deny that"
            )
            findings.append(
                Finding(
                    True, "keys", text, summary="the custodians do not agree on the list of epochs", layer=Layer.KEYS
                )
            )
        if len(shown) < len(listed):
            key_id, epoch = min(listed.keys() - shown.keys())
            text = (
                f"only some custodians list it, and the coordinator does not ({len(listed) - len(shown)} such epochs)"
            )
            findings.append(Finding(False, f"{key_id} epoch {epoch}", text))
        settled = not hidden and not any(key.problem or _TOO_NEW in key.lacking.values() for key in keys)
        # A previous rule expires although nothing else changes.
        settled &= not any(key.active and key.record and key.record.quorum in previous for key in keys)
        digest = message.keys_digest[:64]
        return KeysStatus(digest, epochs, custodians, tuple(keys), tuple(findings), settled, lists, list_of, basis)


def _accounted_for(keys: Sequence[KeyHealth]) -> set[tuple[str, int]]:
    """The epochs whose rows hide nothing. The coordinator or a liar could give one a false state."""
    newest = dict(sorted((key.key_id, key.epoch) for key in keys if key.verified or (key.active and key.record)))

    def is_plausible(key: KeyHealth) -> bool:
        if key.epoch < newest.get(key.key_id, 0):
            return key.state == "retired" and key.record is not None
        return key.active

    return {(key.key_id, key.epoch) for key in keys if key.verified or is_plausible(key)}


def _not_fetched(wanted: Sequence[str], claimed: Iterable[tuple[str, int]]) -> dict[str, KeyquorumError]:
    """The keys whose certificates would take too long during an outage."""
    counts, room, left = Counter(key_id for key_id, _ in claimed), _MAX_FETCHED, dict[str, KeyquorumError]()
    for key_id in wanted:
        if counts[key_id] <= room:
            room -= counts[key_id]
        else:
            left[key_id] = StateError(Reason.NO_QUORUM, _NOT_FETCHED)
    return left


def known_to_have_ended(profile: Profile, keys: Sequence[KeyHealth]) -> dict[tuple[str, int], Finding]:
    """A warning for each epoch that is listed as active, although this profile has verified its end."""
    text = "this status is out of date: a quorum has already stated that the epoch is retired or erased"
    active = [key for key in keys if key.active and key.record]
    ended = profile.last_ended([key.key_id for key in active])
    return {
        (key.key_id, key.epoch): Finding(False, f"{key.key_id} epoch {key.epoch}", text, verified=True)
        for key in active
        if key.epoch <= ended[key.key_id]
    }


async def unconfirmed_older(
    changes: ClusterChanges | None, profile: Profile, keys: Sequence[KeyHealth]
) -> set[tuple[str, int]]:
    """The active epochs that may be from before the upgrade, unless a quorum states them as their keys' newest.

    A profile can lack the roster of an epoch, so only custodians can tell. ``changes`` is None if they are away."""
    records = [key.record for key in keys if key.active and key.record is not None]
    of_each_roster = {record.roster_digest: record for record in records}
    older_rosters = {digest for digest, record in of_each_roster.items() if may_be_older(record, profile)}
    older = [record for record in records if record.roster_digest in older_rosters]
    doubted = {(each.key_id, each.epoch) for each in older}
    if changes is None:
        return doubted
    for first in range(0, len(older), MAX_ASKED // 2):
        some = older[first : first + MAX_ASKED // 2]
        with suppress(KeyquorumError):  # the coordinator must not remove a warning by keeping statements back
            topics = (of(each.key_id) for each in some for of in (key_topic, old_key))
            # For a question about keys, the coordinator does not wait for a custodian that hangs.
            stated = await changes.about_keys(topics, (), (each.key_id for each in some))
            for each in some:
                if entered := stated.newest(key_topic(each.key_id)).digest:
                    is_newest = entered == each.certificate_sha256
                else:
                    is_newest = is_imported_as_newest(each, stated, profile.quorum)
                if is_newest:
                    doubted.discard((each.key_id, each.epoch))
    return doubted


async def uncommitted(changes: ClusterChanges, profile: Profile, keys: Sequence[KeyHealth]) -> set[tuple[str, int]]:
    """The epochs that a quorum holds, but that a decryption would refuse because no quorum confirms them.

    Custodians keep their seeds when a successor ledger begins, but the certificates must be committed again."""
    records = [key.record for key in keys if key.verified and key.record is not None and not key.canary]
    of_each_roster = {record.roster_digest: record for record in records}
    older_rosters = {digest for digest, record in of_each_roster.items() if may_be_older(record, profile)}
    entered = {record.certificate_sha256: record for record in records if record.roster_digest not in older_rosters}
    asked = epochs_to_confirm((record.created_at, digest) for digest, record in entered.items())
    epochs = [UnverifiedEpoch(entered[digest].key_id, entered[digest].epoch, digest) for digest in asked]
    if epochs:
        with suppress(KeyquorumError):  # the coordinator must not hide the failure by keeping statements back
            # For a question about keys, the coordinator does not wait for a custodian that hangs.
            stated = await changes.about_keys((), asked, [epochs[0].key_id])
            epochs = [epoch for epoch in epochs if not epoch.is_committed(stated.current, profile.quorum)]
    return {(epoch.key_id, epoch.epoch) for epoch in epochs}


async def import_is_due(changes: ClusterChanges, profile: Profile, keys: Sequence[KeyHealth]) -> bool:
    """Whether there may be epochs from before the upgrade, and no quorum states that the ledger has imported them."""
    # The list of keys cannot tell: the coordinator and a liar could leave the older ones out.
    if profile.roster_of(profile.roster.cluster_id).version == 1:
        return False
    with suppress(KeyquorumError):  # the coordinator must not remove a warning by keeping statements back
        stated = await changes.about_keys(
            (ROSTER, UPGRADED, IMPORTED), (), [each.key_id for each in keys[:1] if each.record]
        )
        return stated.may_be_upgraded() and not stated.committed(IMPORTED).digest
    return True


def _as_listed(said: pb.EpochStatus, listed: StatedEpoch) -> pb.EpochStatus:
    """The coordinator's claim, with the state that custodians list."""
    return pb.EpochStatus(
        key_id=said.key_id,
        epoch=said.epoch,
        certificate_digest=said.certificate_digest,
        stale=said.stale,
        state="retired" if listed.retired_at else "active",
        retired_at=listed.retired_at,
    )


def _stated_health(
    record: KeyRecord, said: pb.EpochStatus | None, custodians: Sequence[CustodianHealth], *, verified: bool
) -> KeyHealth:
    stale = () if said is None else said.stale
    return _health(record, record.state, record.retired_at, stale, custodians, verified=verified)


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
    return _health(record, said.state[:32], said.retired_at, said.stale, custodians, verified=False)


def _health(
    record: KeyRecord,
    state: str,
    retired_at: int,
    stale: Sequence[str],
    custodians: Sequence[CustodianHealth],
    *,
    verified: bool,
) -> KeyHealth:
    health = {each.custodian: each for each in custodians}
    lacking: dict[str, str] = {}
    for name in record.quorum.ids:
        why = _why_not(health.get(name), record, name in stale)
        if why:
            lacking[name] = why
    serving = [name for name in record.quorum.ids if name not in lacking]
    return KeyHealth(
        key_id=record.key_id,
        epoch=record.epoch,
        state=state,
        created_at=record.created_at,
        retired_at=retired_at,
        record=record,
        survival=_survival(record.quorum, tuple(serving)),
        lacking=lacking,
        problem=None,
        verified=verified,
    )


def _why_not(custodian: CustodianHealth | None, record: KeyRecord, known_stale: bool) -> str:
    """The reason why a custodian of the epoch's committee does not serve the epoch. Empty if it does."""
    if custodian is None:
        return "no longer in the roster"
    if not custodian.serving:
        return custodian.why
    holds = custodian.holds.get((record.key_id, record.epoch))
    missed = known_stale or custodian.custodian in record.absent
    if (
        holds is None
        and not missed
        and not custodian.verified
        and custodian.described_at < record.created_at + _SETTLING
    ):
        return _TOO_NEW
    if holds is None:
        return "stale: it has no seeds of this epoch" + (" and needs a repair" if known_stale else "")
    if holds != record.certificate_sha256:
        return "it has another certificate of this epoch"
    return ""
