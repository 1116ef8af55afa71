"""``keyquorum-custodian backup answer``."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum_core.encoding.names import read_aloud
from keyquorum_core.errors import Reason, RefusedError, printable
from keyquorum_core.times import iso, span
from keyquorum_custodian.cli.options import Json, RecipientKeyFile, RecipientPassphraseFile, recipient_passphrase
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo

if TYPE_CHECKING:
    from keyquorum_custodian.operator.backup_answers import Draft


def answer(
    file: Annotated[Path, typer.Argument(help="Your newest backup.")],
    request: Annotated[Path, typer.Argument(help="The owner's request, from `keyquorum recover`.")],
    recipient_key: RecipientKeyFile,
    out: Annotated[Path, typer.Option(help="The answer to write. It must not exist.")],
    digest: Annotated[
        str, typer.Option(help="The request's digest, as the owner has read it to you. Default: a prompt.")
    ] = "",
    recipient_passphrase_file: RecipientPassphraseFile = None,
    as_json: Json = False,
) -> None:
    """Help an owner to decrypt their data when the cluster no longer exists.

    The answer contains your shares for the requested items, but no seed, and only the requester can decrypt it. No
    policy applies, and no ledger records it. So call the owner first, and have them read the request's digest to you.
    """
    from keyquorum_core.recovery.file import MAX_FILE
    from keyquorum_core.recovery.request import RecoveryRequest
    from keyquorum_custodian.operator.backup_answers import draft_answer
    from keyquorum_custodian.operator.backup_files import load_recipient
    from keyquorum_runtime.disk.atomic import write_new
    from keyquorum_runtime.disk.files import read_bytes
    from keyquorum_runtime.system.process import harden

    with refusals(as_json):
        harden()
        asked = RecoveryRequest.open(read_bytes(request, "the request", MAX_FILE))
        key = load_recipient(recipient_key, recipient_passphrase(recipient_passphrase_file))
        draft = draft_answer(file, key, asked)
        for line in _lines(draft, int(time.time())):
            typer.echo(printable(line), err=as_json)
        write_new(out, draft.seal(digest or _ask_for_digest(asked.cover.owner)), mode=0o644)
        if as_json:
            facts = {"owner": asked.cover.owner, "request": asked.cover.digest, "file": str(out)}
            typer.echo(json.dumps(facts | {"answered": draft.given().total(), "refused": draft.refused().total()}))
        else:
            echo(printable(f"Wrote {out}. Send it to {asked.cover.owner}, and keep the request as a record."))


def _lines(draft: Draft, now: int) -> list[str]:
    cover = draft.request.cover
    backup = draft.statement
    made = f"made {iso(backup.created_at)}, {span(now - backup.created_at)} ago"
    lines = [
        f"  backup       of {backup.custodian} of {backup.cluster}, {made}",
        f"  owner        {cover.owner}",
        f"  fingerprint  {read_aloud(cover.owner_identity.fingerprint)}",
    ]
    for (key_id, epoch, kind), count in sorted(draft.given().items()):
        lines.append(f"  gives        key {key_id} epoch {epoch}: {count} {kind}{'s' * (count > 1)}")
    lines += [f"  refuses      {count}: {why}" for why, count in draft.refused().items()]
    if not draft.knows_owner:
        lines.append(f"WARNING: the backup does not know {cover.owner}. Only your call shows whose name this is.")
    if not draft.has_changes:
        lines.append("WARNING: the backup does not have the ledger's changes, so it knows of no transfer.")
    lines.append("The backup lacks later transfers, revocations and erasures. Do not answer if you know of one.")
    return lines


def _ask_for_digest(owner: str) -> str:
    if not sys.stdin.isatty():
        raise RefusedError(
            Reason.APPROVAL,
            "the request is not confirmed",
            next_step=f"Call {owner}, make sure who speaks, and give the digest that you hear with --digest.",
        )
    return str(typer.prompt(f"Call {owner}, make sure who speaks, and type the digest that you hear", err=True))
