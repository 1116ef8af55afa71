"""Contributions of seeds that are keys in a hardware module.

The module can be slow or hang, and the thread that releases keys must not wait for it. A release that needs the module
is therefore tried twice: the first time, the gate makes all checks and raises :class:`TokenNeeded`. The caller lets the
module compute, and repeats the request with the result.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keyquorum_custodian.keys.epochs import CONTRIBUTION_LABEL, HeldEpoch

__all__ = ["Computed", "TokenNeeded", "columns", "contributions"]

Computed = Mapping[bytes, Mapping[int, bytes]]
"""The module's results: for each context, the contributions by seed index."""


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


def contributions(epoch: HeldEpoch, context: bytes, computed: Computed | None) -> Mapping[int, bytes]:
    """:meth:`HeldEpoch.contributions`, or what the module has ``computed``. Raises :class:`TokenNeeded` if that is
    missing. None for ``computed`` waits for the module instead."""
    if computed is None or not epoch._kept:
        return epoch.contributions(context)
    if context not in computed:
        raise TokenNeeded(epoch, context)
    return computed[context]


def columns(epoch: HeldEpoch, context: bytes, slots: Sequence[bytes], computed: Computed | None) -> Mapping[int, bytes]:
    """As :func:`contributions`, for the contexts in ``slots``. Each seed's contributions are joined."""
    if computed is None or not epoch._kept:
        rows = [epoch.contributions(each) for each in slots]
        return {index: b"".join([row[index] for row in rows]) for index in rows[0]}
    if context not in computed:
        raise TokenNeeded(epoch, context, slots)
    return computed[context]
