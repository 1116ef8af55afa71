"""A backend of joblib that runs its tasks on an executor. The jobs do not need joblib."""

from __future__ import annotations

import importlib
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from keyquorum.executor.program import Invocation


def joblib_backend(
    submit: Callable[[list[Invocation]], Future[Any]], stop: Callable[[Future[Any]], object], workers: int
) -> Any:
    """Needs joblib 1.3 or later."""
    base: Any = importlib.import_module("joblib.parallel").ParallelBackendBase
    futures: weakref.WeakSet[Future[Any]] = weakref.WeakSet()

    class KeyquorumBackend(base):  # type: ignore[misc]
        default_n_jobs = -1
        supports_retrieve_callback = True
        supports_timeout = True

        def effective_n_jobs(self, n_jobs: int | None) -> int:
            # With one job, joblib would run the tasks in this process.
            return max(2, workers if n_jobs is None or n_jobs < 0 else n_jobs)

        def submit(self, func: Any, callback: Callable[[Future[Any]], object] | None = None) -> Future[Any]:
            futures.add(future := submit(list(func.items)))
            if callback is not None:
                future.add_done_callback(callback)
            return future

        apply_async = submit  # its name before joblib 1.5

        def retrieve_result_callback(self, out: Future[Any]) -> Any:
            return out.result()

        def abort_everything(self, ensure_ready: bool = True) -> None:
            for future in list(futures):
                stop(future)

    return KeyquorumBackend(nesting_level=0)
