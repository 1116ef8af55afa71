"""The one module that uses seeds for others. It does so only for a permit (:mod:`keyquorum_custodian.decide.permits`).

Two results leave without one: :func:`can_open` says yes or no, and :func:`load` returns seeds to this process.

A hardware module can be slow or hang, and the thread that releases keys must not wait for it. So a function that needs
the module raises :class:`TokenNeeded`. The caller lets the module compute, and repeats the checks and the call.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, cast

from keyquorum_core.ceremony.make import Seed
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.parts import encode_parts
from keyquorum_core.datasets.sealing_key import sealing_context, seed_keys
from keyquorum_core.derivation import CONTRIBUTION_SIZE, encode_contributions
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.ranks import attempt_context
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.release.protocol import NO_LEASE, LeaseTerms, encode_share, share_info
from keyquorum_core.release.slots import encode_columns
from keyquorum_custodian.decide.ceremonies.context import Offload
from keyquorum_custodian.decide.permits import Data, EndorsementPermit, ReleasePermit, StepPermit
from keyquorum_custodian.decide.records import CeremonyRecordRow, EpochRow
from keyquorum_custodian.keys.data_epochs import DataEpochFinder
from keyquorum_custodian.keys.epochs import CONTRIBUTION_LABEL, Falsify, HeldEpoch
from keyquorum_custodian.keystore.store import Keystore

Computed = Mapping[bytes, Mapping[int, bytes]]
"""The module's results: for each context, the contributions by seed index. None in its place waits for the module."""
_KEPT_HEADERS: Final = 32


class TokenNeeded(Exception):  # noqa: N818 - not an error
    """The hardware module must compute the contributions for this epoch and context.

    With ``slots``, it computes for each of these contexts instead, and ``context`` names the joined results."""

    def __init__(self, epoch: HeldEpoch, context: bytes, slots: Sequence[bytes] = ()) -> None:
        super().__init__()
        self._contexts = slots or (context,)
        self.context = context
        self._epoch = epoch

    async def compute(self) -> dict[int, bytes]:
        """Let the module compute, while the event loop continues. Raises ``KEY_STATE`` if the epoch is being destroyed,
        and the errors of :meth:`TokenSession.call`."""
        with self._epoch.lease():
            seeds = dict(self._epoch._kept)
            token = next(iter(seeds.values())).token
            ids = [seed.key_id for seed in seeds.values()]
            rows = [await token.session.ask(token.macs(ids, CONTRIBUTION_LABEL + each)) for each in self._contexts]
            return {index: b"".join(row[at] for row in rows) for at, index in enumerate(seeds)}


def sealed_share(
    permit: ReleasePermit, me: str, data_epochs: DataEpochFinder, computed: Computed | None, falsify: Falsify | None
) -> bytes:
    """The share of the custodian ``me``, sealed to the permit's recipient. Only a drill sets ``falsify``.

    Raises :class:`TokenNeeded`, ``UNSEAL``, and ``KEY_STATE`` during a destruction."""
    epoch = cast("HeldEpoch", permit.epoch)
    with epoch.lease():
        if isinstance(permit.signed, KeyRequest) and permit.signed.slots:
            slots = permit.signed.scope.contexts(epoch.epoch, permit.signed.slot_ids())
            share = encode_columns(_columns(epoch, permit.context, slots, computed))
        else:
            share = _share(permit, epoch, computed, falsify) + _parts(permit.data, data_epochs, computed)
    return seal(permit.recipient, share, share_info(permit.leaf_hash, me, permit.recipient))


async def public_keys(permit: EndorsementPermit) -> list[bytes]:
    """The public halves of the epoch's sealing keys."""
    epoch = cast("HeldEpoch", permit.epoch)
    try:
        keys = _sealing_keys(epoch, {}, keep=False)
    except TokenNeeded as needed:
        keys = _sealing_keys(epoch, {needed.context: await needed.compute()}, keep=False)
    return [key.public for key in keys.values()]


async def for_step(
    permit: StepPermit | None, keystore: Keystore, row: EpochRow | CeremonyRecordRow, work: Offload
) -> dict[int, Seed]:
    """The seeds that a ceremony's step needs. Raises ``STATE`` without a permit for their key, and as :func:`load`."""
    if permit is None or permit.plan.key_id != row.key_id:
        raise StateError(Reason.STATE, f"no checked plan permits the use of the seeds of key {row.key_id}")
    return await load(keystore, row, work)


async def load(keystore: Keystore, row: EpochRow | CeremonyRecordRow, work: Offload) -> dict[int, Seed]:
    """The seeds of a new epoch, to hold them in memory. They are read in pieces, so that releases can run in between.

    Raises ``KEY_STATE`` if they are erased meanwhile."""
    found: dict[int, Seed] = {}
    for piece in keystore.seeds_in_pieces(row):
        if found:
            await work(_nothing)
            if not keystore.select("SELECT 1 FROM seeds WHERE ceremony_id = ? LIMIT 1", row.ceremony_id):
                raise StateError(
                    Reason.KEY_STATE, f"this custodian no longer holds epoch {row.epoch} of key {row.key_id}"
                )
        found |= piece
    return found


async def can_open(epoch: HeldEpoch, header: DataSetHeader) -> bool:
    """False if the header was sealed to other seeds. Raises ``KEY_STATE`` during a destruction."""
    try:
        try:
            _open_parts(epoch, header, {})
        except TokenNeeded as needed:
            _open_parts(epoch, header, {needed.context: await needed.compute()})
    except RefusedError as error:
        return error.reason is not Reason.UNSEAL
    return True


def _nothing() -> None:
    pass


def _share(permit: ReleasePermit, epoch: HeldEpoch, computed: Computed | None, falsify: Falsify | None) -> bytes:
    policy = epoch.policy
    terms = NO_LEASE if permit.appraisal is None else LeaseTerms(policy.lease_seconds, policy.reattest_seconds)
    if permit.gives_contributions:
        contributions = _contributions(epoch, permit.context, computed)
    else:
        contributions = dict.fromkeys(epoch.indices, bytes(CONTRIBUTION_SIZE))
    share = encode_share(contributions if falsify is None else falsify(contributions), terms)
    if permit.leaf.ranks:  # only a worker's leaf has them
        attempt = attempt_context(epoch.key_id, epoch.epoch, permit.subject, permit.leaf.ranks)
        share += encode_contributions(_contributions(epoch, attempt, computed))
    return share


def _parts(data: Data, data_epochs: DataEpochFinder, computed: Computed | None) -> bytes:
    """A custodian that has joined after an epoch was made has no parts of its data."""
    if not data.sets:
        return b""
    epochs = ((data_epochs.in_use(header), header) for header, _ in data.sets)
    parts = [_open_parts(each, header, computed) if isinstance(each, HeldEpoch) else {} for each, header in epochs]
    return encode_parts(data.digest, parts)


def _open_parts(epoch: HeldEpoch, header: DataSetHeader, computed: Computed | None) -> Mapping[int, bytes]:
    """Further jobs and lease renewals need the same parts. They are kept only while the keys that open them are."""
    keys = _sealing_keys(epoch, computed, keep=True)
    kept = epoch.opened_parts
    parts = kept.pop(header.encoded, None) or header.open_parts(keys)
    if epoch.sealing_keys:
        kept[header.encoded] = parts
        if len(kept) > _KEPT_HEADERS:
            del kept[next(iter(kept))]
    return parts


def _sealing_keys(epoch: HeldEpoch, computed: Computed | None, *, keep: bool) -> Mapping[int, RecipientKey]:
    """The key pairs by seed index. With ``keep``, they stay in memory, unless the seeds are in a hardware module."""
    with epoch.lease():
        context = sealing_context(epoch.key_id, epoch.epoch, epoch.suite)
        keys = epoch.sealing_keys or seed_keys(epoch.suite, _contributions(epoch, context, computed))
        if keep and not epoch._kept:
            epoch.sealing_keys = keys
        return keys


def _contributions(epoch: HeldEpoch, context: bytes, computed: Computed | None) -> Mapping[int, bytes]:
    if computed is None or not epoch._kept:
        return epoch.contributions(context)
    if context not in computed:
        raise TokenNeeded(epoch, context)
    return computed[context]


def _columns(
    epoch: HeldEpoch, context: bytes, slots: Sequence[bytes], computed: Computed | None
) -> Mapping[int, bytes]:
    """The contributions for the contexts in ``slots``. Those of each seed are joined."""
    if computed is None or not epoch._kept:
        rows = [epoch.contributions(each) for each in slots]
        return {index: b"".join([row[index] for row in rows]) for index in rows[0]}
    if context not in computed:
        raise TokenNeeded(epoch, context, slots)
    return computed[context]
