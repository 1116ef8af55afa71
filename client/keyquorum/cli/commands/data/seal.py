"""``keyquorum seal`` and ``keyquorum key export``: seal data to a quorum without a network."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output, pipes
from keyquorum.cli.ui.bars import bars
from keyquorum.cli.ui.lists import words
from keyquorum_core.encoding.names import read_aloud
from keyquorum_core.errors import Reason, RefusedError

if TYPE_CHECKING:
    from keyquorum_core.datasets.sealing_key import SealingKey

_KNOWN_SECONDS = 600

ToOption = Annotated[Path, typer.Option(help="The sealing key: a file from 'key export'.")]
OutOption = Annotated[Path, typer.Option(help="The file to write. It must not exist yet.")]
IdentityOption = Annotated[
    Path | None, typer.Option(help="Your key file, from 'identity create'. Default: that of the profile's owner.")
]
OperatorsOption = Annotated[
    str | None,
    typer.Option(
        "--fingerprint",
        help="The fingerprint that the sealing key must have, as an operator told you. Default: the profile's roster.",
    ),
]


def export(
    key: Annotated[str, typer.Argument(metavar="KEY", help="Id of the cluster's key.")],
    out: Annotated[Path, typer.Option(help="The file to write or replace.")],
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Export the public sealing key of KEY.

    Data producers need only this file. Give them its fingerprint through a separate channel, such as a telephone call.
    """
    from keyquorum.cluster.files.known_keys import KnownKeys, Location
    from keyquorum_runtime.disk.outputs import replace_output

    with output.client_of(profile, None) as client:
        found = client.key_export(key)
    replace_output(out, found.encoded)
    KnownKeys(client.profile.state_dir).note_location(Location("sealing key", str(out), found.key_id, found.epoch))
    if as_json:
        members = ("key_id", "epoch", "not_after", "fingerprint", "operators", "signers", "confirmed")
        output.emit({each: getattr(found, each) for each in members} | {"output": str(out)})
    else:
        output.line(f"wrote {out}: key {found.key_id} epoch {found.epoch}, signed by {', '.join(found.signers)}")
        output.line(f"expires      {output.when(found.not_after)}")
        output.line(f"fingerprint  {read_aloud(found.fingerprint)}")


def offline(
    to: Path,
    identity: Path | None,
    operators: str | None,
    profile: Path | None,
    team: Path | None = None,
    *,
    new_data: bool = True,
) -> tuple[SealingKey, Path]:
    """The verified sealing key and the owner's key file. A profile supplies what the options leave out."""
    from keyquorum.cluster.profile import load_profile
    from keyquorum.data.sealed.sealing import read_sealing_key, warn_if_unconfirmed
    from keyquorum_core.operators.previous_rules import previous_rules

    loaded = None if profile is None else load_profile(profile)
    if loaded is not None:
        identity = identity or loaded.principal("owner").stored_key()
        if loaded.owner is not None and loaded.owner.actor and team is None:
            output.note(f"warning: the output is that of {loaded.owner.actor}, not of {loaded.owner.name}")
    if identity is None:
        raise typer.BadParameter(
            "give your key file, or a profile. 'keyquorum identity create NAME' makes a key file without a network",
            param_hint="--identity",
        )
    key = read_sealing_key(to)
    if operators is not None:
        key.require_fingerprint(operators)
    if (operators or "").replace(" ", "") != key.fingerprint:
        # A fingerprint of release 0.2 does not cover the custodians' keys, so the profile's roster counts too.
        # A profile says nothing about a cluster with another name.
        if loaded is not None and (operators is None or loaded.cluster == key.roster.cluster):
            previous = previous_rules(loaded.roster, loaded.earlier.get, int(time.time())).get(key.roster.quorum_of())
            if loaded.has_ended(key.key_id, key.epoch):
                previous = None
            key.require_roster(loaded.roster if previous is None else previous.roster, loaded.earlier)
            if previous is not None:
                key = replace(key, not_after=min(key.not_after, previous.until))
                output.note(f"warning: the previous rule applies to this sealing key: {key.roster.quorum_of().words()}")
            # Anyone can put an earlier roster into the file, with a replaced witness or an abandoned log.
            key = replace(key, roster=loaded.roster, not_after=min(key.not_after, loaded.roster.expires_at))
        else:
            output.note(f"Before you send the output, compare the roster's fingerprint: {read_aloud(key.fingerprint)}")
    elif loaded is not None and key.fingerprint in loaded.earlier:
        output.note(
            f"warning: that fingerprint is of roster {key.roster.version}, and your profile has roster"
            f" {loaded.roster.version}. Leave it out, so that no replaced key counts"
        )
    # A file stays valid after a rotation, and after an erasure that operators have ordered.
    if new_data and loaded and loaded.cluster == key.roster.cluster and loaded.has_ended(key.key_id, key.epoch):
        raise RefusedError(
            Reason.KEY_STATE,
            f"epoch {key.epoch} of key {key.key_id} is retired or destroyed, so the output might never be decrypted",
            next_step=f"Get a new file: keyquorum key export {key.key_id} --out FILE",
        )
    warn_if_unconfirmed(key)
    return key, identity


def _check_classification(profile: Path, key: SealingKey, classification: str) -> None:
    from keyquorum.cluster.files.verified_facts import VerifiedFact
    from keyquorum.cluster.profile import load_profile

    loaded = load_profile(profile)
    # This only finds mistakes and protects no key, so a recent answer is enough.
    known = VerifiedFact(
        loaded.state_dir, b"classification", loaded.roster.digest.encode(), ascii(classification).encode()
    )
    if loaded.cluster == key.roster.cluster:
        if known.is_set(_KNOWN_SECONDS):
            return
        import asyncio

        from keyquorum.data.classifications import check_with_profile

        if asyncio.run(check_with_profile(loaded, classification)):
            known.set()
            return
    output.note(f"The cluster could not confirm the classification {classification}. `data push` checks it again.")


def seal(
    source: Annotated[Path, typer.Argument(metavar="PATH", help="A file, a folder, or - for standard input.")],
    to: ToOption,
    out: OutOption,
    name: Annotated[str, typer.Option(help="Name of the data set. It is not encrypted.")],
    classification: Annotated[str, typer.Option(help="Classification of the data, for the custodians' policies.")],
    regions: Annotated[
        list[str] | None, typer.Option("--region", help="Where workers may decrypt it. Default: anywhere.")
    ] = None,
    purposes: Annotated[
        list[str] | None, typer.Option("--purpose", help="The purposes that jobs may have. Default: any.")
    ] = None,
    export_control: Annotated[str, typer.Option(help="Export control class of the data, if it has one.")] = "",
    identity: IdentityOption = None,
    team: Annotated[Path | None, typer.Option(help="Seal for the team that has this public key file.")] = None,
    operators: OperatorsOption = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Encrypt data for a quorum of custodians, without needing a network.

    If you have a profile and the cluster is reachable, the command first checks that the cluster knows the
    classification, and remembers that for ten minutes.

    If it is interrupted while it encrypts a file or folder, run it again to continue.
    """
    from keyquorum.data.file import DataFile
    from keyquorum.data.sealed import sealing

    key, key_file = offline(to, identity, operators, profile, team)
    if profile is not None:
        _check_classification(profile, key, classification)
    with bars() as report:
        header = sealing.seal(
            pipes.source(source),
            pipes.sink(out),
            to=key,
            identity=key_file,
            team=team,
            name=name,
            classification=classification,
            regions=words(regions),
            purposes=words(purposes),
            export_control=export_control,
            passphrase=output.passphrase_source(passphrase_file),
            progress=report,
        )
    made = DataFile.of(header)
    if profile is not None and out != pipes.DASH:
        from keyquorum.cluster.files.known_keys import KnownKeys, Location
        from keyquorum.cluster.profile import load_profile

        location = Location("file", str(out), made.key_id, made.epoch, made.file_id)
        KnownKeys(load_profile(profile).state_dir).note_location(location)
    if as_json:
        output.emit(made.as_dict() | {"confirmed": key.confirmed, "kept_until": key.not_after, "output": str(out)})
    else:
        output.line(f"wrote {out}: {made.size:,} bytes of {made.owner}, key {key.key_id} epoch {key.epoch}")
        output.line(f"digest  {header.digest}")
        output.note(
            "The custodians do not know this file. If its key erases retired epochs on a schedule, it can expire"
            f" from {output.when(key.not_after)} on. To tell them, run: keyquorum data register FILE"
        )
