"""Installs and lists the documents that the cluster's operators sign."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError, printable
from keyquorum_core.times import moment
from keyquorum_custodian.cli.options import Directory, Json, PassphraseFile, passphrase_from
from keyquorum_runtime.terminal.refusals import refusals
from keyquorum_runtime.terminal.wrapping import echo

_File = Annotated[Path, typer.Argument(help="A document that enough operators have signed.")]


def install(
    file: _File,
    directory: Directory,
    yes: Annotated[bool, typer.Option("--yes", help="For a roster: do not ask. The changes are still shown.")] = False,
    as_json: Json = False,
) -> None:
    """Verify a signed document, and install it in this custodian. No coordinator is needed.

    The document is a bulletin, such as reference values, the inventory, revocations, a policy bundle or a list. A
    running custodian uses it from the next request on, and never goes back to an older version. A stopped custodian
    uses it from its next start on.

    It can also be a roster that changes only the operators. Then the command shows the changes and asks.
    """
    from keyquorum_core.crypto.signing import peek_type
    from keyquorum_core.operators.bulletin import BULLETIN_TYPES, MAX_BULLETIN_ENVELOPE

    with refusals(as_json):
        envelope = _read(file)
        if peek_type(envelope, "document", MAX_BULLETIN_ENVELOPE) in BULLETIN_TYPES:
            _install(directory, envelope, as_json)
        else:
            from keyquorum_custodian.cli.operators import accept

            accept(file, directory, yes, as_json)


def _read(file: Path) -> bytes:
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE
    from keyquorum_runtime.disk.files import read_bytes

    return read_bytes(file, "the document", MAX_BULLETIN_ENVELOPE)


def _install(directory: Path, envelope: bytes, as_json: bool) -> None:
    """Gives a bulletin to the running custodian, or saves it for the next start of a stopped one."""
    import asyncio

    from keyquorum_custodian.operator.client import accept_bulletin, show_bulletin
    from keyquorum_custodian.operator.policy_files import leave_document

    try:
        accepted = asyncio.run(accept_bulletin(directory, envelope))
    except UnavailableError as error:
        if error.reason is not Reason.UNAVAILABLE:
            raise
        left = leave_document(directory, envelope)
        _warn_of_unread_lists(directory, left.kind)
        if as_json:
            out = {"kind": left.kind, "version": left.version, "digest": left.digest, "accepted": False}
            typer.echo(json.dumps(out))
        else:
            echo(f"Saved for the custodian's next start: {left.name}, {left.digest[:16]}")
        return
    _warn_of_unread_lists(directory, accepted["kind"])
    if as_json:
        typer.echo(json.dumps({**accepted, "accepted": True}))
        return
    echo(f"Accepted: {printable(show_bulletin(accepted))}")
    if accepted["kind"] == "revocations":
        for line in accepted["changes"] or ["nothing changed"]:
            echo(f"  {printable(line)}")


def _warn_of_unread_lists(directory: Path, installed_kind: str) -> None:
    """After a list or a policy was installed, says which lists the policy ignores."""
    from keyquorum_core.operators.bulletin import peek_bulletin
    from keyquorum_core.policy.bundle import POLICY_KIND, PolicyBundle
    from keyquorum_core.policy.lists import LIST_KINDS, warnings_of_unread
    from keyquorum_custodian.config import load_config

    if installed_kind not in (POLICY_KIND, *LIST_KINDS.values()):
        return
    config = load_config(directory)
    files = {path.stem: path for path in config.path(config.bulletins).glob("*.json")}
    if POLICY_KIND in files:
        with suppress(KeyquorumError):  # `documents` reports a policy that cannot be read
            policy = PolicyBundle.read(peek_bulletin(_read(files[POLICY_KIND])).body)
            for warning in warnings_of_unread(files, policy.policies.lists):
                echo(f"WARNING: {warning}.", err=True)


def documents(directory: Directory, as_json: Json = False) -> None:
    """List the signed documents that the running custodian uses, and the problems of documents that it cannot use."""
    import asyncio

    from keyquorum_custodian.operator.client import fetch_status, show_bulletin

    with refusals(as_json):
        found = asyncio.run(fetch_status(directory))["bulletins"]
        if as_json:
            typer.echo(json.dumps({"bulletins": found}))
        for each in () if as_json else found:
            echo(printable(show_bulletin(each)))
            if each["problem"]:
                echo(printable(f"  {each['problem']}"))


def forget_time(directory: Directory, passphrase_file: PassphraseFile = None, as_json: Json = False) -> None:
    """Correct the custodian's saved time after the machine's clock was ahead by mistake.

    A custodian saves the latest time it has seen and never goes back. This
    command sets it to the machine's present time. Policies and lists that expired
    in between become valid again. Stop the custodian first.
    """
    from keyquorum_custodian.operator import policy_files
    from keyquorum_runtime.system.process import harden

    with refusals(as_json):
        harden()
        before, now = policy_files.forget_time(directory, passphrase_from(passphrase_file))
        if as_json:
            typer.echo(json.dumps({"highest_before": before, "now": now}))
        else:
            echo(f"The saved time was {moment(before)}. It is now {moment(now)}.")
