"""``keyquorum-coordinator migrate``: moves a cluster of release 0.1 to 0.3 to today's protocol."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_coordinator.cli.options import Directory, Json
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo

_TO_SIGN = """\
Wrote version {version} of the roster to {file}. The cluster has not changed yet.

1. Send the file to the operators. It needs the signatures of {signers}:
     keyquorum sign {file.name} --operator-key KEY
2. Put the signed file back, stop the coordinator, and run this command again."""

_TO_INSTALL = """\
The coordinator has migrated, with version {version} of the roster.

1. Send {file} to the admins of all custodians, workers and service agents.
   Each stops its node, upgrades it, and saves the file as roster.json in the node's folder.
2. Start all nodes. Clients then follow the new roster by themselves.
3. The operators finish with the steps in docs/guides/operator/migration.md."""


def migrate(
    directory: Directory,
    file: Annotated[Path, typer.Argument(help="The next roster. It is written if it does not exist.")] = Path(
        "next-roster.json"
    ),
    as_json: Json = False,
) -> None:
    """Migrate a cluster whose roster has no minimum cluster version, or 0.3.

    The first run writes the next roster to FILE, and the operators sign that file with `keyquorum sign FILE
    --operator-key KEY`. The second run verifies their signatures and installs the roster, for which the coordinator
    must be stopped. The command changes nothing while a key ceremony is open. If it is interrupted, run it again.
    """
    from keyquorum_coordinator.config import load_config
    from keyquorum_coordinator.migration.next_roster import draft_roster, install_roster, installed_roster
    from keyquorum_core.operators.roster import sign_roster
    from keyquorum_runtime.disk.atomic import replace_file
    from keyquorum_runtime.disk.files import read_bytes

    with refusals(as_json):
        config = load_config(directory)
        roster, now = installed_roster(config), int(time.time())
        if roster.is_migrated:
            state, text = "unchanged", "The coordinator needs no migration. Its roster has version {version}."
        elif file.exists():
            roster = install_roster(config, read_bytes(file, "the next roster"), now)
            state, text = "migrated", _TO_INSTALL
        else:
            roster = draft_roster(config, now)
            replace_file(file, sign_roster(roster, []))
            state, text = "drafted", _TO_SIGN
        if as_json:
            typer.echo(json.dumps({"state": state, "version": roster.version, "sha256": roster.digest}))
            return
        signers = f"{roster.operator_threshold} of {', '.join(roster.operator_identities())}"
        for line in text.format(version=roster.version, file=file, signers=signers).splitlines():
            echo(line)
