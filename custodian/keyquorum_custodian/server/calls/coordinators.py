"""Notices a restored coordinator that runs beside the one that it was meant to replace (docs/spec/records.md).

This guards against accidents only. A coordinator can claim any restore id, and a real fork still raises the alarm.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from keyquorum_runtime.rpc.restore_id import restore_id_of


class ActiveCoordinators:
    """The coordinators that have used a release stream which is still open. A waiting coordinator sends nothing."""

    def __init__(self) -> None:
        self._streams = Counter[str]()

    @contextmanager
    def using_stream(self, context: Any) -> Iterator[None]:
        restore_id = restore_id_of(context.invocation_metadata())
        self._streams[restore_id] += 1
        try:
            yield
        finally:
            self._streams -= Counter([restore_id])

    def has_other_than(self, restore_id: str) -> bool:
        return any(active != restore_id for active in self._streams)
