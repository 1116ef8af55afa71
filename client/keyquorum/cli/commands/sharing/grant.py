"""``keyquorum grant``: lets other owners' jobs open your data sets."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.commands.jobs.dry_run import show
from keyquorum.cli.commands.sharing.grant_limits import output_limit
from keyquorum.cli.ui import output
from keyquorum.cli.ui.lists import by_name, words


def create(
    data: Annotated[str, typer.Argument(metavar="DATA", help="Name or digest of a data set that you pushed.")],
    to: Annotated[str, typer.Option(help="The owner whose jobs may decrypt it.")],
    until: Annotated[
        str,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="When the grant expires: an ISO 8601 time, or a duration from now, such as 30d.",
        ),
    ],
    entrypoint_sha256: Annotated[
        str | None, typer.Option(help="Allow only this code. 'grant digest' prints it.")
    ] = None,
    region: Annotated[list[str] | None, typer.Option(help="Allow only this region. Repeatable.")] = None,
    outputs: Annotated[
        list[str] | None,
        typer.Option("--output", metavar="NAME=SIZE", help="Return only this file, and no log. Repeatable."),
    ] = None,
    identity: Annotated[
        str | None,
        typer.Option(
            help="The grantee's fingerprint or public key file. Default: the key that a quorum of custodians confirms."
        ),
    ] = None,
    image: Annotated[
        list[str] | None, typer.Option(help="Allow only workers with this image of the reference values. Repeatable.")
    ] = None,
    runs: Annotated[int, typer.Option(min=0, help="Allow only this many runs. 0 is no limit.")] = 0,
    nodes: Annotated[
        int,
        typer.Option(
            min=0, max=64, help="Allow this many machines in one job. Default: 1 with --output or --review-outputs."
        ),
    ] = 0,
    review_outputs: Annotated[
        bool, typer.Option("--review-outputs", help="Encrypt results to you, so that you see them first.")
    ] = False,
    decrypt: Annotated[
        bool, typer.Option("--decrypt", help="Let the grantee pull and decrypt the data itself.")
    ] = False,
    unrestricted: Annotated[
        bool, typer.Option("--unrestricted", help="Allow any code and any output, so that a job can copy the data.")
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Allow another owner's jobs to use a data set, and print the grant's id.

    Limit the code with --entrypoint-sha256, the results with --output or --review-outputs, or both. The new grant
    revokes your earlier grants of this data set that the same job could use.
    """
    limits = by_name(map(output_limit, outputs), "--output") if outputs else None
    with output.client_of(profile, passphrase_file) as client:
        made = client.grant_create(
            data,
            to=to,
            until=until,
            entrypoint_sha256=entrypoint_sha256,
            regions=words(region) or None,
            outputs=limits,
            identity=identity,
            images=image or None,
            runs=runs,
            nodes=nodes,
            review_outputs=review_outputs,
            decrypt=decrypt,
            unrestricted=unrestricted,
        )
    output.emit(made.as_dict()) if as_json else output.line(made.id)
    if decrypt:
        output.note(f"warning: {to} gets the plaintext, and keeps what it has decrypted when the grant expires")
    elif not (entrypoint_sha256 or review_outputs or unrestricted):
        output.note(f"warning: without --entrypoint-sha256, each run can copy a part of the data into {to}'s outputs")


def digest(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The job's folder.")],
    data: Annotated[str | None, typer.Option(help="The data set in job.toml to be granted, if it has several.")] = None,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only list the files that the digest covers, and those that it leaves out."),
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Print the digest of the code and settings in a job's folder, for --entrypoint-sha256.

    The command only reads the folder, and does not run anything.
    """
    if dry_run:
        from keyquorum.jobs.folders.foreign import select_foreign_files

        show(select_foreign_files(folder), as_json=as_json)
        return
    with output.client_of(profile, passphrase_file) as client:
        found = client.grant_digest(folder, data=data)
    output.emit({"entrypoint_sha256": found}) if as_json else output.line(found)


def list_grants(profile: output.ProfileOption = None, as_json: output.JsonOption = False) -> None:
    """List the grants from you and to you."""
    from keyquorum.sharing.grants.transferred import NEEDS_SIGNATURE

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
            ("identity", grant.to_identity),
            ("code", grant.entrypoint_sha256),
            ("regions", ", ".join(grant.regions)),
            ("outputs", files),
            ("images", ", ".join(grant.images)),
            ("runs", f"{grant.runs} in all, including those already used" if grant.runs else ""),
        ):
            output.line(f"  {label:<8} {limit or 'any'}")
        if grant.decrypt:
            output.line(f"  decrypt  allowed on {grant.to}'s own machine")
        if grant.nodes:
            output.line(f"  machines at most {grant.nodes} in one job")
        if grant.review_outputs:
            output.line(f"  results  go to {each.owner} first")
        for gap in grant.gaps if each.state == "active" else ():
            output.line(f"  warning: {gap}")
        if each.state == NEEDS_SIGNATURE:
            output.line(
                f"  next     The cluster was recovered, so {each.owner} must sign this grant again, or revoke it."
            )
            output.line("           Use `keyquorum grant create`, or approve a new `keyquorum grant request`.")
    if not found:
        output.line("no grants")


def revoke(
    grant_id: Annotated[str, typer.Argument(metavar="GRANT", help="The grant's whole id.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Revoke a grant at every custodian.

    Jobs that use it stop when their lease is not renewed.
    """
    with output.client_of(profile, passphrase_file) as client:
        # No prefix is completed: the coordinator could list a forged grant that begins like the real one.
        client.grant_revoke(grant_id)
    output.emit({"id": grant_id, "state": "revoked"}) if as_json else output.line(
        f"{grant_id}  revoked at every custodian"
    )
