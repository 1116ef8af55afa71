"""The file of withdrawn TLS certificates. Its copies are merged, because an older one must take no withdrawal back.

Functions raise ``STORAGE`` and :class:`MalformedError`.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes

REFUSED: Final = "callers-refused.json"
"""For each caller, the moment before which its certificates were withdrawn. `issue-cert --replace` writes it."""
_MAX_FILE: Final = 16 << 20
_Withdrawals = dict[str, int]


def read_withdrawals(config: CoordinatorConfig) -> _Withdrawals:
    path = config.path(REFUSED)
    return _parse(read_bytes(path, REFUSED, _MAX_FILE), str(path)) if path.exists() else {}


def update_withdrawals(config: CoordinatorConfig, update: Callable[[_Withdrawals], _Withdrawals]) -> None:
    path = config.path(REFUSED)
    with ExitStack() as stack:
        # The board and commands write this file. One could overwrite the withdrawal of another.
        with suppress(OSError):  # NFS locks no folders
            folder = os.open(path.parent, os.O_RDONLY)
            stack.callback(os.close, folder)
            fcntl.flock(folder, fcntl.LOCK_EX)
        present = read_withdrawals(config)
        if (updated := update(present)) != present:
            replace_file(path, json.dumps(updated, indent=1, sort_keys=True).encode())


def merge_withdrawals(config: CoordinatorConfig, other_copy: bytes) -> None:
    """Add the withdrawals in another copy of the file."""
    other = _parse(other_copy, f"a copy of {REFUSED}")

    def merged(present: _Withdrawals) -> _Withdrawals:
        return present | {caller: max(since, present.get(caller, 0)) for caller, since in other.items()}

    update_withdrawals(config, merged)


def _parse(data: bytes, what: str) -> _Withdrawals:
    fields = Fields(loads(data, REFUSED, max_bytes=_MAX_FILE), what)
    return {caller: fields.integer(caller) for caller in fields.names()}
