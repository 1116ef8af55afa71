"""This custodian's key pairs of an epoch's sealing key, and its endorsement of them (docs/spec/data-set.md)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.sealing_key import sealing_context, seed_keys
from keyquorum_custodian.keys.epochs import HeldEpoch
from keyquorum_custodian.keys.from_token import Computed, contributions

__all__ = ["end_date", "open_parts", "sealing_keys"]

_KEPT_HEADERS: Final = 32
_SHORTEST: Final = 3600
_LONGEST: Final = 366 * 86400


def sealing_keys(epoch: HeldEpoch, computed: Computed | None, *, keep: bool) -> Mapping[int, RecipientKey]:
    """The key pairs by seed index. Raises as :func:`contributions`, and ``KEY_STATE`` during a destruction.

    With ``keep``, they stay in memory for the next call, unless the seeds are in a hardware module.
    """
    with epoch.lease():
        context = sealing_context(epoch.key_id, epoch.epoch, epoch.suite)
        keys = epoch.sealing_keys or seed_keys(epoch.suite, contributions(epoch, context, computed))
        if keep and not epoch._kept:
            epoch.sealing_keys = keys
        return keys


def open_parts(epoch: HeldEpoch, header: DataSetHeader, computed: Computed | None) -> Mapping[int, bytes]:
    """This custodian's parts of a header. SECRET. Raises as :func:`sealing_keys`, and ``UNSEAL``.

    Further jobs and lease renewals need the same parts. They are kept only while the keys that open them are kept.
    """
    keys, kept = sealing_keys(epoch, computed, keep=True), epoch.opened_parts
    parts = kept.pop(header.encoded, None) or header.open_parts(keys)
    if epoch.sealing_keys:
        kept[header.encoded] = parts
        if len(kept) > _KEPT_HEADERS:
            del kept[next(iter(kept))]
    return parts


def end_date(epoch: HeldEpoch, now: int) -> int:
    """Until when data may be sealed to an epoch: its policy keeps it that long even if it is retired now,
    unless it keeps epochs for less than an hour.

    Raises ``KEY_STATE`` for a retired epoch, whose seeds may have been replaced for a reason.
    """
    epoch.require_active()
    return now + min(max(epoch.policy.retain_seconds, _SHORTEST), _LONGEST)
