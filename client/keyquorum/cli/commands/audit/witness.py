"""``keyquorum witness``: runs an independent witness of the ledger, one that is not a custodian."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum.cli.ui.signals import stop_event
from keyquorum_runtime.extras import needs_extra

if TYPE_CHECKING:
    from keyquorum.cluster.ledger.own_witness import OwnWitness


def create(
    name: Annotated[
        str, typer.Argument(help="Name of the witness's keys: usually its URL without https://, like w1.example.org.")
    ],
    folder: Annotated[Path, typer.Option("--dir", help="Folder for the witness. It is created if it is missing.")],
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create the keys of a witness.

    Prints its public verifier keys. The operators must add them to the roster.
    """
    from keyquorum.cluster.ledger.own_witness import VKEY, create_witness

    made = create_witness(folder, name, output.new_passphrase(passphrase_file, f"witness {name}"))
    if as_json:
        output.emit({"name": name, "witness_key": made.encode(), "folder": str(folder)})
        return
    output.line(made.encode())
    output.note(
        f"The same line is in {folder / VKEY}. Send that file to the operators. They add the witness to the roster"
        f" with: keyquorum roster change --witness NAME,URL,{VKEY}"
    )


def serve(
    folder: Annotated[Path, typer.Option("--dir", help="The folder that 'witness create' made.")],
    log: Annotated[
        list[Path],
        typer.Option(help="Verifier keys of a log: the coordinator's log.vkey. Repeatable."),
    ],
    listen: Annotated[
        str, typer.Option(help="HOST:PORT to listen on. It serves plain HTTP: put a server with TLS in front of it.")
    ],
    passphrase_file: output.PassphraseFileOption = None,
) -> None:
    """Run the witness until it gets SIGTERM.

    It answers requests for cosignatures (C2SP tlog-witness), and prints one line of JSON when it is ready. Never run it
    on a copy or an old backup of its folder: it could then cosign a second history of the log.
    """
    from keyquorum.cluster.ledger.own_witness import open_witness, parse_log_keys
    from keyquorum_runtime.disk.files import read_bytes

    logs = [parse_log_keys(read_bytes(path, "the log's verifier keys").decode("utf-8", "replace")) for path in log]
    with open_witness(folder, output.passphrase_source(passphrase_file), logs) as witness:
        asyncio.run(_serve(witness, listen))


async def _serve(witness: OwnWitness, listen: str) -> None:
    with needs_extra("witness", "the witness"):
        from keyquorum_runtime.listeners.witness_http import WitnessListener

    stop = stop_event()
    if sys.platform != "win32":
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, lambda: None)  # there are no files to read again
    listener = WitnessListener(witness, _report)
    address = await listener.start(listen)
    ready = {"ready": True, "name": witness.witness_key.name, "address": address, "logs": witness.sizes}
    sys.stdout.write(json.dumps({**ready, "pid": os.getpid()}) + "\n")
    sys.stdout.flush()
    try:
        await stop.wait()
    finally:
        await listener.stop()


def _report(path: str, reference: str, error: BaseException) -> None:
    # Only the error's type is printed, because the text of an unexpected error could contain secrets.
    sys.stderr.write(f"{path}: unexpected {type(error).__name__}, reference {reference}\n")
