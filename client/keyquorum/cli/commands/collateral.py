"""``keyquorum collateral``: fetches the vendors' files and the issuers' keys, for machines without a network."""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import KeyquorumError

if TYPE_CHECKING:
    from keyquorum.addons.collateral.issuer_keys import DeliveredKeySet
    from keyquorum.addons.collateral.refresh import RefreshRound
    from keyquorum_core.crypto.signing import Identity


FolderArgument = Annotated[
    Path, typer.Argument(metavar="FOLDER", help="The folder with signer.json. Files are kept there.")
]


def refresh(
    folder: FolderArgument,
    every: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Run as a service, with this pause between rounds, such as 10m."),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Also fetch the files that are not due yet, once.")] = False,
    delivery: Annotated[
        bool,
        typer.Option(
            "--deliver/--no-deliver",
            help="Deliver the files to the coordinator. Use --no-deliver if this machine cannot reach it.",
        ),
    ] = True,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Fetch, sign and deliver the attestation collateral from AMD, Intel and NVIDIA.

    If a vendor's server fails, the old files stay in use and the exit status is 1. With --every, the command tries
    again in its next round.
    """
    from keyquorum.addons.collateral.folder import CollateralFolder
    from keyquorum.cluster.files.keyfiles import unlock
    from keyquorum.cluster.files.locking import exclusive
    from keyquorum.cluster.profile import load_profile
    from keyquorum_runtime.terminal.durations import duration

    pause = duration(every or "never")
    profile = output.needs_profile(profile)
    principal = load_profile(profile).principal("operator")
    with exclusive(CollateralFolder(folder).files, "refresh of collateral"):
        signer = unlock(
            principal.key_file, "operator", principal.name, output.passphrase_source(passphrase_file)
        ).identity
        done = _round(profile, folder, signer, force=force, delivery=delivery)
        _show(done, as_json)
        while pause:
            sys.stdout.flush()
            time.sleep(pause)
            try:
                _show(_round(profile, folder, signer, force=False, delivery=delivery), as_json)
            except KeyquorumError as error:
                output.show_error(error, as_json=as_json)
    raise typer.Exit(bool(done.problems))


def _round(profile_file: Path, path: Path, signer: Identity, *, force: bool, delivery: bool) -> RefreshRound:
    """Reads the settings and the roster again, so that a running service notices changes."""
    from keyquorum.addons.collateral.delivery import exchange
    from keyquorum.addons.collateral.folder import CollateralFolder
    from keyquorum.addons.collateral.refresh import RefreshRound
    from keyquorum.addons.collateral.web import Web
    from keyquorum.cluster.profile import load_profile
    from keyquorum_core.collateral.bundle import Signers

    profile, folder = load_profile(profile_file), CollateralFolder(path)
    made = RefreshRound(folder, Web(folder), signer, Signers.of(profile.roster), force=force)

    def call(*, publish: bool) -> None:
        try:
            made.problems |= asyncio.run(exchange(profile, folder, publish=publish)) if delivery else {}
        except KeyquorumError as error:
            made.problems["coordinator"] = str(error)

    call(publish=False)
    made.run()
    call(publish=True)
    return made


def _show(done: RefreshRound, as_json: bool) -> None:
    from keyquorum_core.attestation.formats.collateral_files import span_of

    spans = {name: span_of(name, data) for name, data in sorted(done.files.items())}
    if as_json:
        ends = {name: each.expires_at for name, each in spans.items()}
        output.emit({"workers": done.workers, "fetched": done.fetched, "expires_at": ends, "problems": done.problems})
        return
    output.line(f"workers: {len(done.workers)}, files: {len(spans)}, fetched now: {len(done.fetched)}")
    if spans:
        output.line("first to expire: " + min(spans.values(), key=lambda each: each.expires_at).says(int(time.time())))
    for name, problem in done.problems.items():
        kept = f" (the old file is valid until {output.when(spans[name].expires_at)})" if name in spans else ""
        output.note(f"{name[:60]}{kept}: {problem}")


def deliver(folder: FolderArgument, profile: output.ProfileOption = None, as_json: output.JsonOption = False) -> None:
    """Deliver the folder's collateral to the coordinator, without contacting the vendors.

    The command also fetches the list of files that the workers need. To cross an air gap, carry the folder between this
    command and `refresh --no-deliver`.
    """
    from keyquorum.addons.collateral.delivery import exchange
    from keyquorum.addons.collateral.folder import CollateralFolder
    from keyquorum.cluster.profile import load_profile

    opened = CollateralFolder(folder)
    refused = asyncio.run(exchange(load_profile(output.needs_profile(profile)), opened, publish=True))
    count = sum(each.name not in refused for each in opened.bundles.glob("*.json"))
    if as_json:
        output.emit({"delivered": count, "problems": refused})
    else:
        output.line(f"collateral files delivered: {count} (unverified)")
        for name, problem in refused.items():
            output.note(f"{name}: {problem}")
    raise typer.Exit(bool(refused))


def issuer(
    name: Annotated[str, typer.Argument(help="The issuer's name in cluster.yaml.")],
    url: Annotated[str, typer.Option(help="The issuer's URL in cluster.yaml.")],
    keys: Annotated[
        str | None,
        typer.Option(
            metavar="URL_OR_FILE", help="The URL of the issuer's key set. Default: found by OpenID Connect discovery."
        ),
    ] = None,
    token_file: Annotated[
        Path | None, typer.Option(help="File with a bearer token for the issuer's server. It is read in each round.")
    ] = None,
    ca: Annotated[
        Path | None, typer.Option(help="PEM file of the authority to trust for that server. Default: the system's.")
    ] = None,
    every: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Run as a service, with this pause between rounds, such as 5m."),
    ] = None,
    forget: Annotated[
        bool,
        typer.Option(
            "--forget",
            help="Permanently drop the keys that the issuer no longer publishes. Jobs that rely on them stop.",
        ),
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Fetch, sign and deliver the public keys of an issuer of workload tokens.

    The operators must have appointed this profile's identity as the issuer's fetcher. Delivered keys expire after three
    days. With --every, the command retries a failure in its next round.
    """
    from keyquorum.addons.collateral.issuer_keys import refresh_issuer
    from keyquorum.addons.collateral.key_sets import IssuerAccess
    from keyquorum.cluster.files.keyfiles import unlock
    from keyquorum.cluster.profile import load_profile
    from keyquorum_runtime.terminal.durations import duration

    pause = duration(every or "never")
    profile = output.needs_profile(profile)
    principal = load_profile(profile).principal("operator")
    signer = unlock(principal.key_file, "operator", principal.name, output.passphrase_source(passphrase_file)).identity
    access = IssuerAccess(token_file, ca)
    while True:
        try:
            done = asyncio.run(refresh_issuer(load_profile(profile), signer, name, url, keys, access, forget=forget))
        except KeyquorumError as error:
            if not pause:
                raise
            output.show_error(error, as_json=as_json)
        else:
            forget = False
            _show_delivery(done, as_json)
        if not pause:
            return
        sys.stdout.flush()
        time.sleep(pause)


def _show_delivery(delivery: DeliveredKeySet, as_json: bool) -> None:
    key_set = delivery.key_set
    retired = sum(bool(each.retired_at) for each in key_set.keys)
    current = len(key_set.keys) - retired
    if as_json:
        facts = {"issuer": key_set.issuer, "keys": current, "retired": retired, "expires_at": key_set.expires_at}
        output.emit({**facts, "confirmed": delivery.is_confirmed})
    else:
        outcome = "confirmed by every custodian" if delivery.is_confirmed else "not confirmed by every custodian"
        output.line(f"issuer {key_set.issuer}: keys: {current}, retired: {retired}, delivered, {outcome}")
