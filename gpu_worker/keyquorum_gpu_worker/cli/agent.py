"""``keyquorum-worker agent``. The keeper starts before the large libraries are imported, so that it stays small."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_runtime.system.lifetime import loading, run_service
from keyquorum_runtime.terminal.refusals import refusals, show_refusal

Dir = Annotated[Path, typer.Option("--dir", help="The folder with worker.toml, and optionally agent.toml.")]
Service = Annotated[str, typer.Option(help="The service: OWNER/NAME, or its id. Default: as in agent.toml.")]

_LEASE_ENDED = 75
_FAILED = 125


def run(
    directory: Dir,
    service: Service = "",
    pod: Annotated[bool, typer.Option("--pod", help="Serve every user, also on 127.0.0.1:8006.")] = False,
) -> None:
    """Serve a shared service's secrets and data, as files in memory and over HTTP.

    The agent prints one line of JSON when it is ready. Its exit status is 75 when the lease has expired, and 125 after
    any other error.
    """
    _main(directory, service, None, [], pod=pod)


def execute(
    directory: Dir,
    command: Annotated[
        list[str] | None, typer.Argument(help="The command to run. Default: the service's entrypoint.")
    ] = None,
    service: Service = "",
    read: Annotated[
        list[Path] | None, typer.Option(exists=True, help="For a shared service: show this path too. Repeatable.")
    ] = None,
) -> None:
    """Run one command with the service's secrets and data sets.

    When the lease expires, the command receives SIGTERM and then SIGKILL. The exit status is the command's own, 75 when
    the lease has expired, or 125 after any other error.
    """
    _main(directory, service, tuple(command or ()), [os.path.abspath(each) for each in read or ()], pod=False)


def ready() -> None:
    """Succeed if `agent run` has a lease and serves its files. For probes."""
    from keyquorum_gpu_worker.services.lookup import ask

    with refusals():
        ask("/info")


def _main(directory: Path, service: str, command: tuple[str, ...] | None, read: list[str], *, pod: bool) -> NoReturn:
    from keyquorum_gpu_worker.services import footprint
    from keyquorum_gpu_worker.services.folder import ServiceFolder
    from keyquorum_gpu_worker.services.settings import FILE, FileAccess, parse_settings
    from keyquorum_gpu_worker.services.watchdog import output_pipe, start_watchdog
    from keyquorum_runtime.disk.files import read_bytes
    from keyquorum_runtime.system.process import harden

    try:
        path = directory.absolute() / FILE
        settings = parse_settings(read_bytes(path, FILE) if path.exists() else b"", path.parent)
        settings = replace(settings, service=service or settings.service)
        if pod:
            settings = replace(settings, access=FileAccess(mode=0o444), listen=settings.listen or ("127.0.0.1", 8006))
        if not settings.service:
            raise typer.BadParameter(f"name the service here or in {FILE}", param_hint="--service")
        os.umask(0o022)
        folder = ServiceFolder.shared(settings.folder) if command is None else ServiceFolder.private()
        harden()
        footprint.prepare()
        output = None if command is None else output_pipe()
        keeper = start_watchdog(folder, for_command=command is not None, output=output)
        with loading():
            from keyquorum_gpu_worker.config import load_config
            from keyquorum_gpu_worker.services.session import AgentSession, Exec
            from keyquorum_runtime.system import logs

        logs.configure()
        session = AgentSession(
            settings, folder, None if command is None else Exec(command, read), output[0] if output else None
        )
        raise typer.Exit(run_service(session.run(load_config(directory), keeper)))
    except OSError as error:
        step = f"Check the free memory, and the folder, owners and port in {FILE}."
        failure: KeyquorumError = UnavailableError(
            Reason.STORAGE, "the agent cannot serve", actual=error, next_step=step
        )
    except KeyquorumError as error:
        failure = error
    show_refusal(failure, False)
    raise typer.Exit(_LEASE_ENDED if failure.reason is Reason.LEASE else _FAILED)
