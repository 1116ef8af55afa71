"""Runs the ledger of a local cluster in this process. The cluster's coordinator must not run at the same time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_coordinator.ledger.witnessing.cosigning import Witnesses
from keyquorum_local.layout import Layout


class Logged:
    """The open ledger. ``sequencer`` accepts leaves. ``witnesses`` collects cosignatures for them."""

    def __init__(self, sequencer: Sequencer, witnesses: Witnesses) -> None:
        self.sequencer = sequencer
        self.witnesses = witnesses


@contextlib.asynccontextmanager
async def open_logged(layout: Layout, fanout: Fanout) -> AsyncIterator[Logged]:
    """Opens the ledger like the coordinator, with cosigning in the background."""
    log = await asyncio.to_thread(open_log, load_config(layout.coordinator))
    poke: Callable[[int, float], None] = lambda count, seconds: witnesses.poke()  # noqa: E731
    sequencer = Sequencer(log, batch_window=lambda: witnesses.patience(), on_batch=poke)
    witnesses = Witnesses(sequencer, fanout)
    cosigning = asyncio.create_task(witnesses.run())
    try:
        yield Logged(sequencer, witnesses)
    finally:
        cosigning.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await cosigning
        await sequencer.close()
