"""``keyquorum-worker attest``: makes evidence about this machine."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.terminal.refusals import refuse

if TYPE_CHECKING:
    pass

Dir = Annotated[Path, typer.Option("--dir", help="The worker's folder, which contains worker.toml.", file_okay=False)]


AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, for scripts.")]


def attest(
    directory: Dir,
    nonce: Annotated[
        list[str] | None,
        typer.Option(metavar="CUSTODIAN:WINDOW:HEX", help="A custodian's nonce. Repeatable. Default: a random one."),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Write the evidence to this folder, as files for `keyquorum attest verify`."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Generate attestation evidence for this machine, and show it.

    Use this to test the machine's attestation. Custodians accept only evidence that contains their own current nonces,
    so evidence with a random nonce is useful only for tests.
    """
    try:
        from keyquorum_gpu_worker.config import load_config, load_sources
        from keyquorum_gpu_worker.evidence.inspection import made_document, parse_nonce, shown, write_files

        sources = load_sources(load_config(directory))
        document = made_document(sources, [parse_nonce(each) for each in nonce or []])
        found = shown(document, development=sources.development)
        written = [] if out is None else write_files(document, out)
    except KeyquorumError as error:
        refuse(error, as_json)
    if as_json:
        print(json.dumps(found | {"files": [str(path) for path in written]}), flush=True)
        return
    _print_evidence(found)
    for path in written:
        print(f"{'written':>16}  {path}")


def _print_evidence(found: dict[str, Any]) -> None:
    for name, value in found.items():
        if name != "items":
            print(f"{name:>16}  {', '.join(value) if isinstance(value, list) else value}")
    for item in found["items"]:
        print()
        for name, value in item.items():
            if name not in ("evidence", "endorsements"):
                print(f"{name:>16}  {str(value)[:160]}")
        print(f"{'endorsements':>16}  {len(item['endorsements'])}")
