"""``keyquorum-custodian rekey``: replaces the keys of a custodian whose folder may have been copied."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_custodian.cli.options import Directory, Json, Offline, PassphraseFile
from keyquorum_custodian.cli.sealing import ShareFiles, present_secret
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo


def renew(
    directory: Directory,
    address: Annotated[str, typer.Option(help="A new host:port for this custodian. Default: the current one.")] = "",
    again: Annotated[
        bool,
        typer.Option("--again", help="Replace new keys that an earlier `rekey` made. Their card becomes invalid."),
    ] = False,
    out: Annotated[Path | None, typer.Option(help="Also write the card to this file.", show_default=False)] = None,
    offline: Offline = False,
    passphrase_file: PassphraseFile = None,
    share_file: ShareFiles = None,
    as_json: Json = False,
) -> None:
    """Make new keys for a custodian whose folder may have been copied.

    First make sure that only you can read this machine: a later copy would
    contain the new keys, too. The command writes an enrolment card for the next
    roster. The custodian uses its present keys until it starts with a roster that
    names the new ones. It then erases the old keys. If you run this command
    again, it shows the same card.
    """
    import asyncio

    from keyquorum_core.encoding.names import read_aloud
    from keyquorum_core.operators.enrolment import open_card
    from keyquorum_custodian.config import load_config
    from keyquorum_custodian.enrolment import CARD
    from keyquorum_custodian.keystore.store import open_keystore
    from keyquorum_custodian.operator.client import prepare_renewal
    from keyquorum_custodian.renewal import newest_roster, prepare
    from keyquorum_custodian.tls_files import NEXT
    from keyquorum_runtime.disk.outputs import replace_output
    from keyquorum_runtime.system.process import harden

    with refusals(as_json):
        config = load_config(directory)
        if offline:
            harden()
            store = open_keystore(config, present_secret(config, passphrase_file, share_file))
            try:
                found = prepare(config, store, newest_roster(store), int(time.time()), address=address, again=again)
                envelope, made = found.envelope, found.made
            finally:
                store.close()
        else:
            envelope, made = asyncio.run(prepare_renewal(directory, address=address, again=again))
        custodian, card = open_card(envelope, cluster=config.cluster).custodian, out or config.path(NEXT) / CARD
        if out is not None:
            replace_output(out, envelope)
        if as_json:
            facts = {
                "custodian": custodian.id,
                "address": custodian.address,
                "fingerprint": custodian.identity.fingerprint,
                "card": str(card),
                "made": made,
            }
            typer.echo(json.dumps(facts))
            return
        echo(f"{'Made new keys' if made else 'An earlier run made these new keys'} for custodian {custodian.id}")
        echo(f"  card         {card}")
        echo(f"  fingerprint  {read_aloud(custodian.identity.fingerprint)}")
        echo(_NEXT_STEPS)


_NEXT_STEPS = """\
The custodian still uses its present keys. Next steps:
  1. Send the card to the cluster's operators. Read them the fingerprint by telephone.
     One of them runs: keyquorum rekey card.json
  2. They send you a roster. Save it as roster.json in the custodian's folder and restart the custodian.
  3. They rotate the keys. The custodians' policies (action enrol) decide whether this custodian may hold the new ones.
If you manage this custodian from another machine, copy tls-cert.pem, admin-cert.pem and admin-key.pem there again after
step 2."""
