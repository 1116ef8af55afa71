"""Starts ``keyquorum up`` as a background process, for ``--detach``."""

from __future__ import annotations

import json
import subprocess
from typing import Any

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_local.control import error_from
from keyquorum_local.layout import Layout, program


def start(layout: Layout, workers: int | None) -> dict[str, Any]:
    """Waits until the cluster is ready, and returns what ``keyquorum up --json`` printed. Raises its error."""
    command = [*program("keyquorum"), "up", "--json", "--dir", str(layout.root)]
    if workers:
        command += ["--workers", str(workers)]
    log = layout.logs / "up.log"
    with log.open("ab") as errors:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, start_new_session=True
        )
    assert process.stdout is not None  # noqa: S101
    try:
        with process.stdout:
            printed = process.stdout.readline()
            if printed.strip() == b"{":  # an error has several lines, and the process ends after it
                printed += process.stdout.read()
        if not printed:
            raise UnavailableError(Reason.UNAVAILABLE, "the cluster did not start", next_step=f"Read {log}")
        ready: dict[str, Any] = json.loads(printed)
        if "error" in ready:
            raise error_from(ready["error"])
    except BaseException:
        process.terminate()
        process.wait()
        raise
    return ready
