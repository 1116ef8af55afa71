"""``keyquorum-worker check``: tries what jobs do, in the sandbox of this machine."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.terminal.refusals import refuse


def check(
    directory: Annotated[
        Path, typer.Option("--dir", help="The worker's folder, which contains worker.toml.", file_okay=False)
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, for scripts.")] = False,
) -> None:
    """Check that this machine can run every kind of job in its sandbox, and can attest.

    Run this as the worker's user, in the worker's container or unit. It does not need a coordinator. Each failure names
    its cause and the setting to change, and makes the exit status 1. A worker offers only the features that have
    passed.
    """
    from keyquorum_gpu_worker.config import load_config
    from keyquorum_gpu_worker.worker import check_machine

    try:
        layers, checks = check_machine(load_config(directory))
    except KeyquorumError as error:
        refuse(error, as_json)
    passed = all(each.ok for each in checks)
    if as_json:
        print(json.dumps({"ok": passed, "confinement": layers, "checks": [asdict(each) for each in checks]}))
    else:
        print(f"{'confinement':>12}  {', '.join(name for name, used in layers.items() if used)}")
        for each in checks:
            print(f"{each.name:>12}  {each}")
    raise typer.Exit(0 if passed else 1)
