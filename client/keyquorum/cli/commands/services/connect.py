"""``keyquorum service connect``: a local port that leads to an attested service."""

from __future__ import annotations

import asyncio
import signal
import socket
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.listeners.ports import parse_address

if TYPE_CHECKING:
    from keyquorum.jobs.channel import Proven
    from keyquorum.services.public_file import PublicFile

AllowDevelopmentOption = Annotated[
    bool, typer.Option("--allow-development", help="Accept simulated hardware, which protects nothing.")
]


def connect(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The public file from the service's owner.")],
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="The local port. Its traffic is not encrypted. 0 is a free one.")
    ] = "127.0.0.1:0",
    allow_development: AllowDevelopmentOption = False,
    as_json: output.JsonOption = False,
) -> None:
    """Open a local port that forwards to a service on an attested machine.

    You do not need a profile. Each connection first verifies the machine's attestation, and is then encrypted end to
    end.
    """
    from keyquorum.services.public_file import PublicFile

    public = PublicFile.parse(read_bytes(file, "the service's public file", PublicFile.MAX_BYTES).strip())
    with open_port(listen) as listener:
        forward(public, listener, allow_development=allow_development, as_json=as_json)


def open_port(listen: str) -> socket.socket:
    host, port = parse_address(listen, "--listen")
    try:
        return socket.create_server((host.strip("[]"), port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise UnavailableError(Reason.UNAVAILABLE, f"can't listen on {listen}", actual=error.strerror) from None


def forward(
    public: PublicFile, listener: socket.socket, *, allow_development: bool, as_json: bool, is_new: bool = False
) -> None:
    """Carry the listener's connections to the service, until SIGINT or SIGTERM."""
    from keyquorum.services.forwarding import Forwarder

    host, port = listener.getsockname()[:2]
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def ready() -> None:
        if as_json:
            output.emit({"ready": True, "address": address})
        else:
            output.line(f"listening on {address}; press Ctrl-C to stop")

    async def serve() -> None:
        shown = partial(_show, as_json=as_json)
        forwarder = Forwarder(public, allow_development=allow_development, attested=shown, failed=_note_failure)
        serving = asyncio.create_task(forwarder.serve(listener, ready, is_new=is_new))
        for number in (signal.SIGINT, signal.SIGTERM):
            with suppress(NotImplementedError):  # Windows
                asyncio.get_running_loop().add_signal_handler(number, serving.cancel)
        with suppress(asyncio.CancelledError):
            await serving

    asyncio.run(serve())


def _note_failure(error: KeyquorumError) -> None:
    output.note(f"a connection failed: {error}")


def _show(proven: Proven, *, as_json: bool) -> None:
    from keyquorum.sharing.approvals.requests import code_lines

    manifest, worker = proven.manifest, proven.worker
    is_public = not manifest.options.private
    if as_json:
        output.emit(
            {
                "service": f"{manifest.owner}/{manifest.service.name}",
                "id": worker.leaf.job_id,
                "owner_fingerprint": manifest.owner_identity.fingerprint,
                "custodians": list(worker.custodians),
                "development": worker.leaf.development,
                "entrypoint": list(manifest.entrypoint) if is_public else None,
                "files": {each.name: each.digest for each in manifest.subjects} if is_public else None,
                "description": [line.strip() for line in code_lines(manifest)],
            }
        )
        return
    output.line(f"service   {manifest.owner}/{manifest.service.name}, version {worker.leaf.job_id}")
    output.line(f"attested  by {', '.join(worker.custodians)}")
    output.line("it runs")
    for line in code_lines(manifest):
        output.line(line)
    if worker.leaf.development:
        output.note("warning: the hardware is simulated, so its host can read everything")
