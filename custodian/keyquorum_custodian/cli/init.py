"""``keyquorum-custodian init``: creates a custodian."""

from __future__ import annotations

import json
import time
from typing import Annotated

import typer

from keyquorum_custodian.cli.options import Directory, Json, PassphraseFile
from keyquorum_custodian.cli.sealing import (
    Module,
    PinFile,
    Sealing,
    ShareDirectory,
    Shares,
    TokenLabel,
    choose_wrapping,
    say_rejected,
)
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo


def init(
    directory: Directory,
    custodian_id: Annotated[
        str,
        typer.Option("--id", help="The custodian's name, for example ch-1: a-z, 0-9 and inner hyphens, at most 32."),
    ],
    jurisdiction: Annotated[
        str, typer.Option(help="Country whose law applies to this custodian: ISO 3166-1 alpha-2, for example CH.")
    ],
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    listen: Annotated[
        str, typer.Option(help="host:port to listen on for coordinators. Port 0 chooses a free port.")
    ] = "",
    connect_to: Annotated[
        list[str] | None,
        typer.Option(help="Instead of --listen: host:port of a coordinator, to which this custodian connects itself."),
    ] = None,
    address: Annotated[
        str, typer.Option(help="host:port where coordinators reach this custodian. Default: --listen.")
    ] = "",
    admin_listen: Annotated[
        str, typer.Option(help="host:port to listen on for this custodian's admin.")
    ] = "127.0.0.1:0",
    metrics_listen: Annotated[str, typer.Option(help="host:port to serve Prometheus metrics on. Default: none.")] = "",
    witness_listen: Annotated[
        str,
        typer.Option(help="host:port to serve add-checkpoint of C2SP tlog-witness on, over plain HTTP. Default: none."),
    ] = "",
    suite: Annotated[str, typer.Option(help="HPKE suite of the custodian's own encryption key.")] = "MLKEM768_X25519",
    sealing: Sealing = "passphrase",
    passphrase_file: PassphraseFile = None,
    shares: Shares = "",
    share_dir: ShareDirectory = None,
    token: TokenLabel = "",
    module: Module = "",
    pin_file: PinFile = None,
    as_json: Json = False,
) -> None:
    """Create a new custodian.

    This makes its identity, its keystore, its TLS certificates and its enrolment
    card. Existing files are never overwritten.
    """
    from keyquorum_custodian.config import CustodianConfig, check_connect_to, check_module
    from keyquorum_custodian.enrolment import CARD, initialise
    from keyquorum_runtime.system.process import harden

    if bool(listen) == bool(connect_to) or (connect_to and address):
        raise typer.BadParameter("give either --listen and perhaps --address, or --connect-to")
    with refusals(as_json):
        harden()
        config = CustodianConfig(
            directory.absolute(),
            custodian_id,
            jurisdiction,
            cluster,
            listen,
            admin_listen,
            metrics_listen,
            witness_listen,
            pkcs11_module=check_module(module),
            connect_to=check_connect_to(connect_to or ()),
        )
        wrapping = choose_wrapping(
            sealing,
            custodian_id,
            passphrase_file=passphrase_file,
            shares=shares,
            share_dir=share_dir,
            token=token,
            module=module,
            pin_file=pin_file,
        )
        try:
            card = initialise(config, wrapping, now=int(time.time()), address=address, suite=suite)
        except BaseException:
            say_rejected(sealing)
            raise
        fingerprint = card.custodian.identity.fingerprint
        out = {
            "custodian": custodian_id,
            "directory": str(config.directory),
            "address": card.custodian.address,
            "fingerprint": fingerprint,
            "card": str(config.path(CARD)),
        }
        if as_json:
            typer.echo(json.dumps(out))
        else:
            echo(f"Created custodian {custodian_id} in {config.directory}")
            echo(f"  address      {card.custodian.shown_address}")
            echo(f"  fingerprint  {fingerprint}")
            echo(
                f"Send {out['card']} to the cluster's operators. Read them the fingerprint over another channel, for"
                " example by telephone."
            )
