"""The commands that create and run a coordinator, and issue its certificates."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Annotated, Any

import typer

from keyquorum_coordinator.cli import joining
from keyquorum_coordinator.cli.options import BlocksListen, Directory, Json
from keyquorum_core.errors import KeyquorumError, printable
from keyquorum_runtime.terminal.durations import expires_option
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo


def init(
    directory: Directory,
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    listen: Annotated[str, typer.Option(help="host:port for callers. With port 0, a free port is chosen now.")],
    name: Annotated[str, typer.Option(help="This coordinator's name in its certificate.")] = "main",
    metrics_listen: Annotated[str, typer.Option(help="host:port for Prometheus metrics. Empty: no metrics.")] = "",
    ledger_listen: Annotated[str, typer.Option(help="host:port for readers of the ledger. Empty: not served.")] = "",
    ledger_origin: Annotated[
        str, typer.Option(help="The log's name, as a URL without a scheme. Empty: derived from the cluster's name.")
    ] = "",
    as_json: Json = False,
    blocks_listen: BlocksListen = "",
) -> None:
    """Create a coordinator's folder: TLS identity, certificate authority for its callers, an empty ledger with its
    keys, a drill identity, and the configuration. Existing files are never overwritten."""
    from keyquorum_coordinator.cli.init import blocks_address, initialise
    from keyquorum_coordinator.config import CoordinatorConfig
    from keyquorum_coordinator.ledger.signing_key import LOG_VKEY, log_origin
    from keyquorum_core.ledger.log_keys import LogSigner

    with refusals(as_json):
        signer = LogSigner.generate(ledger_origin or log_origin(cluster))
        ports: dict[str, Any] = {"ledger_listen": ledger_listen, "blocks_listen": blocks_address(blocks_listen, listen)}
        new = CoordinatorConfig(directory.absolute(), name, cluster, listen, metrics_listen, **ports)
        config = initialise(new, now=int(time.time()), signer=signer)
        out = {
            "name": name,
            "cluster": cluster,
            "directory": str(config.directory),
            "address": config.listen,
            "tls_certificate": str(config.path(config.tls_certificate)),
            "clients_ca": str(config.path(config.clients_ca)),
            "ledger": config.ledger_listen,
            "log_key": signer.keys.encode(),
        }
        if as_json:
            typer.echo(json.dumps(out))
        else:
            echo(f"Created coordinator {name} in {config.directory}. It will listen on {config.listen}")
            echo(f"Give the operators its certificate for the roster: {out['tls_certificate']}")
            echo(f"  and the ledger's public keys: {config.path(LOG_VKEY)}")
            echo(f"Copy their {config.roster} and {config.operators} into the folder, then run `serve`.")


def issue_cert(
    directory: Directory,
    role: Annotated[str, typer.Option(help="The caller's role: owner, worker or operator.")],
    name: Annotated[str, typer.Option(help="The caller's name. For an owner: the name in its manifests.")],
    out: Annotated[Path, typer.Option(help="Folder for NAME-cert.pem and NAME-key.pem.")],
    days: Annotated[float, expires_option("certificate", 365, 825)] = 365,
    request: Annotated[
        Path | None,
        typer.Option(help="The caller's signing request. Then the private key stays with the caller."),
    ] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="Refuse the caller's earlier certificates from now on.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Issue a TLS certificate for a caller. Existing files are never overwritten.

    The caller makes a signing request with `keyquorum identity request`. Callers renew their certificates themselves
    before they expire.
    """
    from keyquorum_coordinator.cli.init import issue_certificate

    with refusals(as_json):
        uri = issue_certificate(
            directory, role, name, out, now=int(time.time()), days=days, request=request, replace=replace
        )
        made = {"uri": uri, "certificate": str(out / f"{name}-cert.pem")}
        if request is None:
            made["key"] = str(out / f"{name}-key.pem")
        typer.echo(json.dumps(made) if as_json else "\n  ".join(made.values()))


def renew_callers_authority(directory: Directory, as_json: Json = False) -> None:
    """Make a new authority for callers' certificates.

    The earlier authority stays trusted until it ends, so callers notice nothing. A running coordinator uses the new
    one at once. If other coordinators have copies of the authority's two files, replace the copies.
    """
    from keyquorum_coordinator.cli.init import renew_authority
    from keyquorum_core.times import utc

    with refusals(as_json):
        ends = renew_authority(directory, now=int(time.time()))
        typer.echo(
            json.dumps({"expires_at": ends}) if as_json else f"Made a new authority, valid until {utc(ends)} UTC"
        )


def drill_key(directory: Directory, as_json: Json = False) -> None:
    """Create a drill identity for a coordinator that has none. Restart the coordinator afterwards."""
    from keyquorum_coordinator.admin.drills.identity import DRILL_PUBLIC, create_drill_key
    from keyquorum_coordinator.config import load_config

    with refusals(as_json):
        config = load_config(directory)
        fingerprint = create_drill_key(config.directory).identity.public.fingerprint
        public = str(config.path(DRILL_PUBLIC))
        if as_json:
            typer.echo(json.dumps({"public": public, "fingerprint": fingerprint}))
        else:
            echo(f"Created a drill identity with fingerprint {fingerprint}")
            echo(f"Give its public file to the custodians' admins and to clients: {public}")


def serve(
    directory: Directory,
    log_level: Annotated[str, typer.Option(help="Log level: debug, info, warning or error.")] = "info",
) -> None:
    """Serve until SIGTERM. All files are checked first. When the coordinator is ready, it prints one line of JSON."""
    if log_level not in ("debug", "info", "warning", "error"):
        raise typer.BadParameter("must be debug, info, warning or error", param_hint="--log-level")
    joining.run_server(directory, log_level)


def status(directory: Directory, as_json: Json = False) -> None:
    """Show whether the cluster is healthy, degraded or failing, as the running coordinator sees it.

    The exit status is 1 if a decryption, a pull or a job would fail.
    """
    import asyncio

    from keyquorum_coordinator.cli.status import fetch_status

    with refusals(as_json):
        try:
            found = asyncio.run(fetch_status(directory))
        except KeyquorumError as error:
            if not as_json:
                echo(printable(f"failing: {error.message}"))
            raise
        if as_json:
            typer.echo(json.dumps(found))
        else:
            _show(found)
    if found["state"] == "failing":
        raise typer.Exit(1)


def install(
    file: Annotated[Path, typer.Argument(help="A file that `keyquorum policy sign` or `sign-list` wrote.")],
    directory: Directory,
    as_json: Json = False,
) -> None:
    """Verify a signed policy bundle, export list or sanctions list, and install it in the coordinator's folder."""
    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.jobs.policy import install_document
    from keyquorum_runtime.disk.files import read_bytes

    with refusals(as_json):
        left = install_document(load_config(directory), read_bytes(file, "the document"))
        out = {"kind": left.kind, "version": left.version, "digest": left.digest}
        typer.echo(json.dumps(out) if as_json else f"Installed {left.name}, {left.digest[:16]}")


def _show(found: dict[str, Any]) -> None:
    from keyquorum_runtime.readiness.findings import NEEDS_OWNER

    works = "everything can be released"
    if any(finding["text"].startswith(NEEDS_OWNER) for finding in found["findings"]):
        works += f", except what {NEEDS_OWNER}"
    echo(printable(f"{found['state']}: {found['cause'] or works}").replace("\n", " "))
    echo(f"coordinator {found['name']} of {found['cluster']} at {found['address']}, version {found['version']}")
    for finding in found["findings"]:
        mark = "!" if finding["severity"] == "critical" else "·"
        echo(printable(f"{mark} {finding['about']}: {finding['text']}").replace("\n", " "))
    for warning in found["warnings"]:
        echo(printable(f"WARNING: {warning}"))
    ledger = found["ledger"]
    if ledger["state"]:
        echo(printable(f"  ledger: {ledger['state']}, {ledger['size']} entries. {ledger['problem']}".rstrip()))
    for each in found["custodians"]:
        state = "reachable" if each["reachable"] else "NOT reachable"
        line = (
            f"  {each['custodian']:<16} {each['jurisdiction']}  {state}, circuit {each['circuit']}, "
            f"{each['latency_ms']:.1f} ms (p95 {each['latency_p95_ms']:.1f}), skew {each['clock_skew_ms']} ms"
            + (f"; {each['last_error']}" if each["last_error"] else "")
        )
        echo(printable(line).replace("\n", " "))
