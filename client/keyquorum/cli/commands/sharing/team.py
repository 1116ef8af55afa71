"""``keyquorum team``: lets people and workloads act for an owner."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum.cli.ui.lists import words

if TYPE_CHECKING:
    from keyquorum.sharing.teams.record import DelegationRecord

NameArgument = Annotated[str, typer.Argument(help="A person's name as an owner, or your name for some workloads.")]


def add(
    name: NameArgument,
    until: Annotated[
        str,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="When the delegation expires: an ISO 8601 time, or a duration from now, such as 90d.",
        ),
    ],
    may: Annotated[
        list[str] | None,
        typer.Option(
            help="Some of submit, results, use-data, encrypt, decrypt and store, with commas between them."
            " Repeatable. Default: all for a person, submit for workloads."
        ),
    ] = None,
    issuer: Annotated[
        str | None, typer.Option(help="For workloads: the operators' name for the tokens' issuer.")
    ] = None,
    claim: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="For workloads: a claim of their tokens. sub is required. Repeatable."),
    ] = None,
    identity: Annotated[
        str | None,
        typer.Option(
            help="The person's fingerprint or public key file. Default: the key that a quorum of custodians confirms."
        ),
    ] = None,
    key: Annotated[list[str] | None, typer.Option(help="Allow only this key of the cluster. Repeatable.")] = None,
    classification: Annotated[
        list[str] | None, typer.Option(help="Allow only this classification. Repeatable.")
    ] = None,
    only: Annotated[
        list[str] | None, typer.Option(help="Allow only the secret, derived key or data set of this name. Repeatable.")
    ] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Delegate some of your rights to a person or to workloads.

    This replaces an earlier delegation with the same name.
    """
    pairs = [each.partition("=") for each in claim or ()]
    claims = {member: value for member, _, value in pairs}
    if len(claims) != len(pairs) or not all(claims.values()):
        raise typer.BadParameter("write NAME=VALUE, and each name once", param_hint="--claim")
    with output.client_of(profile, passphrase_file) as client:
        made = client.team_add(
            name,
            until=until,
            actions=words(may) if may else None,
            issuer=issuer,
            claims=claims,
            identity=identity,
            keys=key or None,
            classifications=classification or None,
            names=only or None,
        )
    if as_json:
        output.emit(made.as_dict())
        return
    _show(made)
    if not made.issuer:
        when = "Now" if made.state == "active" else "Once the ledger has committed this,"
        output.note(f"{when} {made.name} can act for {made.owner}, with KEYQUORUM_FOR={made.owner}.")
        return
    output.note(f"`keyquorum team profile {made.name}` writes the profile for these workloads.")
    if opening := sorted({"results", "use-data", "decrypt"}.intersection(made.actions)):
        output.note(f"warning: with {', '.join(opening)}, the admins of issuer {made.issuer} can read your data")


def remove(
    name: NameArgument,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Revoke a delegation. Its jobs stop, and its data and results remain yours."""
    with output.client_of(profile, passphrase_file) as client:
        client.team_remove(name)
    if as_json:
        output.emit({"removed": name})
        return
    output.line(f"removed {name}")
    output.note(f"{name} still knows the keys that it got. For new data, use a new epoch or new names.")


def show(
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show who may act for you, as confirmed by a quorum of custodians."""
    with output.client_of(profile, passphrase_file) as client:
        found = client.team()
    if as_json:
        output.emit({"delegations": [each.as_dict() for each in found]})
        return
    for each in found:
        _show(each)
    if not found:
        output.line("No one else may act for this owner.")


def profile_for(
    name: Annotated[str, typer.Argument(help="The name of a delegation to workloads.")],
    source: Annotated[str, typer.Option(help="Where they get tokens: github, kubernetes, spiffe or files.")],
    login: Annotated[str, typer.Option(metavar="HOST:PORT", help="The coordinator's workloads_listen.")],
    out: Annotated[Path, typer.Option(help="The folder to write. It must not exist yet.")],
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Write a profile for workloads. It has no secret, so it can be in a repository or an image."""
    from keyquorum.sharing.teams.workload_profile import write_profile
    from keyquorum_core.errors import Reason, StateError
    from keyquorum_core.workloads import COORDINATOR, audience, custodian_audience

    with output.client_of(profile, passphrase_file) as client:
        found = next((each for each in client.team() if each.name == name and each.issuer), None)
    if found is None:
        step = "Make one with `keyquorum team add NAME --issuer ISSUER --claim sub=SUBJECT --expires 90d`."
        raise StateError(Reason.NOT_FOUND, f"there is no delegation {name} to workloads", next_step=step)
    section = {"acts_for": found.owner, "name": name, "issuer": found.issuer, "source": source, "login": login}
    path, roster, audiences = write_profile(client.profile, out, section), client.profile.roster, {}
    if source == "files":
        audiences = {
            f"custodian-{each.id}": custodian_audience(roster.cluster_id, each.id) for each in roster.custodians
        }
        audiences[COORDINATOR] = audience(roster.cluster_id, COORDINATOR)
    if as_json:
        output.emit({"profile": str(path), "audiences": audiences})
        return
    output.line(f"wrote {path}")
    for file, wanted in audiences.items():
        output.line(f"token file {file}: audience {wanted}")


def _show(each: DelegationRecord) -> None:
    claims = ", ".join(f"{name}={value}" for name, value in each.claims.items())
    rows = {
        "who": f"tokens of {each.issuer} with {claims}" if each.issuer else f"identity {each.fingerprint[:16]}",
        "may": ", ".join(each.actions),
        "keys": ", ".join(each.keys),
        "classifications": ", ".join(each.classifications),
        "names": ", ".join(each.names),
        "in the ledger": each.ledger_name,
    }
    output.line(f"{each.name}: {each.state}, until {output.when(each.not_after)}")
    for label, text in rows.items():
        if text:
            output.line(f"  {label:<16} {text}")
