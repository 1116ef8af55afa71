"""``keyquorum grant``: lets other owners' jobs open your data sets."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.seal import words
from keyquorum.cli.ui import output

__all__ = ["app"]

app = typer.Typer(name="grant", help="Let jobs of other owners open your data sets.", no_args_is_help=True)

_UNITS = {"": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30}


def _limit(text: str) -> tuple[str, int]:
    found = re.fullmatch(r"(.+)=([0-9]{1,15}) ?([kmg]i?b|)", text, re.IGNORECASE | re.ASCII)
    if found is None:
        raise typer.BadParameter("write a name and a size, such as summary.json=4KiB", param_hint="--output")
    return found[1], int(found[2]) * _UNITS[found[3].lower()]


@app.command()
def create(
    data: Annotated[str, typer.Argument(metavar="DATA", help="Name or digest of a data set that you pushed.")],
    to: Annotated[str, typer.Option(help="The owner whose jobs may open it.")],
    until: Annotated[str, typer.Option(help="The grant's end: ISO 8601, or a time span from now, such as 30d.")],
    entrypoint_sha256: Annotated[
        str | None, typer.Option(help="Allow only this code. 'grant digest' prints it.")
    ] = None,
    region: Annotated[list[str] | None, typer.Option(help="Allow only this region. Repeatable.")] = None,
    outputs: Annotated[
        list[str] | None,
        typer.Option("--output", metavar="NAME=SIZE", help="Return only this file, and no log. Repeatable."),
    ] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Sign a grant, and print its id."""
    limits = dict(map(_limit, outputs)) if outputs else None
    with output.client_of(profile, passphrase_file) as client:
        made = client.grant_create(
            data, to=to, until=until, entrypoint_sha256=entrypoint_sha256, regions=words(region) or None, outputs=limits
        )
    output.emit(made.as_dict()) if as_json else output.line(made.id)
    if not entrypoint_sha256:
        output.note(f"warning: without --entrypoint-sha256, {to} can run code that copies the data into its results")


@app.command()
def digest(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The job's folder.")],
    data: Annotated[str | None, typer.Option(help="The data set in job.toml to be granted, if it has several.")] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Print the digest of a job's command, files and options, for --entrypoint-sha256."""
    with output.client_of(profile, passphrase_file) as client:
        found = client.grant_digest(folder, data=data)
    output.emit({"entrypoint_sha256": found}) if as_json else output.line(found)


@app.command("list")
def list_grants(profile: output.ProfileOption = None, as_json: output.JsonOption = False) -> None:
    """List the grants from you and to you."""
    with output.client_of(profile, None) as client:
        found = client.grants()
    if as_json:
        output.emit({"grants": [each.as_dict() for each in found]})
        return
    for each in found:
        grant = each.grant
        files = ", ".join(f"{name} ({size:,} bytes)" for name, size in grant.outputs.items())
        output.line(f"{each.id}  {each.state}  {each.owner}/{each.name or '(removed)'} to {grant.to}")
        output.line(f"  until    {output.when(grant.not_after)}")
        for label, limit in (
            ("code", grant.entrypoint_sha256),
            ("regions", ", ".join(grant.regions)),
            ("outputs", files),
        ):
            output.line(f"  {label:<8} {limit or 'any'}")
    if not found:
        output.line("no grants")


@app.command()
def revoke(
    grant_id: Annotated[str, typer.Argument(metavar="GRANT", help="The grant's id.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Revoke a grant at every custodian.

    Jobs that use it stop when their lease is not renewed.
    """
    with output.client_of(profile, passphrase_file) as client:
        client.grant_revoke(grant_id)
    output.emit({"id": grant_id, "state": "revoked"}) if as_json else output.line("revoked at every custodian")
