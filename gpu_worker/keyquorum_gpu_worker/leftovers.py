"""Removes what a worker has left in its scratch folder, when it will not start again to do that itself."""

from __future__ import annotations

from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_gpu_worker.jobs.environment.software_cache import Shelf
from keyquorum_gpu_worker.sandbox.scratch import choose_base, sweep


def remove_leftovers(config: WorkerConfig) -> None:
    """Remove the job folders and the cached software of a worker that has ended. Raises :class:`UnavailableError`."""
    base = choose_base(config.scratch)
    sweep(base)
    Shelf(base, str(config.tls_key)).clear()
