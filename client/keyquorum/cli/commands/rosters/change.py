"""``keyquorum roster change | merge | follow``: makes and follows the next version of a roster."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.commands.rosters.roster import (
    WitnessesNeededOption,
    WitnessOption,
    further_operators,
    show_roster,
    show_unfinished,
    warn_of_lost_holders,
)
from keyquorum.cli.ui import output
from keyquorum.cli.ui.lists import by_name
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_runtime.terminal.durations import expires_option

_Signers = Annotated[list[Path], typer.Option(help="Private key file of an operator who signs. Repeatable.")]
_Out = Annotated[Path, typer.Option(help="File for the signed roster. It must not exist yet.")]


def change(
    current: Annotated[Path, typer.Argument(help="The current roster.")],
    operator_key: _Signers,
    out: _Out,
    card: Annotated[
        list[Path] | None,
        typer.Option(
            help="Enrolment card of a custodian to add. If the roster has a custodian with the same id, the card"
            " replaces it."
        ),
    ] = None,
    drop: Annotated[list[str] | None, typer.Option(help="Id of a custodian to remove.")] = None,
    quorum: Annotated[
        Path | None, typer.Option(help="YAML or JSON file with a new quorum rule. Default: no change.")
    ] = None,
    operator_pub: Annotated[list[Path] | None, typer.Option(help="Public key file of an operator to add.")] = None,
    drop_operator: Annotated[list[str] | None, typer.Option(help="Name of an operator to remove.")] = None,
    operator_threshold: Annotated[
        int | None, typer.Option(help="How many operators must sign the roster after this one. Default: no change.")
    ] = None,
    coordinator_cert: Annotated[
        list[Path] | None,
        typer.Option(help="TLS certificate of a coordinator (PEM). Replaces all current ones. Default: no change."),
    ] = None,
    log_key: Annotated[
        Path | None, typer.Option(help="The log.vkey of a successor ledger. Default: no change.")
    ] = None,
    log_url: Annotated[str | None, typer.Option(help="URL where the ledger can be read. Default: no change.")] = None,
    witness: WitnessOption = None,
    drop_witness: Annotated[list[str] | None, typer.Option(help="Name of a witness to remove.")] = None,
    witnesses_needed: WitnessesNeededOption = None,
    oldest_release: Annotated[
        str | None,
        typer.Option(
            metavar="0.4|0.6",
            help="Raise the minimum cluster version, when all nodes and clients are upgraded. This cannot be undone.",
        ),
    ] = None,
    certificates: Annotated[
        bool,
        typer.Option(
            "--certificates",
            help="Include the new TLS certificates that custodians and the coordinator offer. Needs a profile.",
        ),
    ] = False,
    address: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ID=HOST:PORT", help="A custodian's new address. ID=none: it has no open port, and connects itself."
        ),
    ] = None,
    days: Annotated[float, expires_option("roster", 365)] = 365,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Make and sign the next version of a roster.

    The options add, replace and remove custodians, operators and witnesses, or change the quorum rule. The new version
    is valid when enough operators of both the old and the new version have signed it. The others add their signatures
    with `keyquorum sign FILE`.

    An existing epoch works as long as a quorum of its custodians stays. If a card replaced a custodian, run
    `keyquorum key repair --replace` and then `keyquorum key rotate`. If you changed the committee or the quorum rule,
    run `keyquorum key rotate --fresh`.
    """
    from keyquorum.admin.proposals.rival_rosters import require_first_of_version, require_open_at_custodians
    from keyquorum.admin.rosters.editing import change_roster, parse_witness, rule_of
    from keyquorum.admin.rosters.review import check_current
    from keyquorum.cluster.files.documents import load_document
    from keyquorum.cluster.files.keyfiles import unlock, write_new
    from keyquorum_core.operators.enrolment import open_card
    from keyquorum_core.operators.roster import peek_roster
    from keyquorum_runtime.disk.files import read_bytes

    if not all("=" in each for each in address or ()):
        raise typer.BadParameter("must be ID=HOST:PORT or ID=none", param_hint="--address")
    addresses = by_name((pair.partition("=")[::2] for pair in address or ()), "--address")
    envelope = read_bytes(current, "roster")
    known = peek_roster(envelope)
    if not check_current(envelope, current, profile, operator_key):
        output.note(
            f"WARNING: you have no profile to check {current} with, and the next roster gets all of its keys. Unless it"
            f" is your own copy, compare its digest with several custodians' admins first: {known.digest}"
        )
    ask = output.passphrase_source(passphrase_file)
    signers = [unlock(path, "operator", None, ask) for path in operator_key]
    leaving = set(drop_operator or ())
    # After a typing mistake, the operator that should leave would stay.
    if unknown := leaving - known.operator_identities().keys():
        raise RefusedError(
            Reason.NOT_FOUND,
            "the roster has no such operator",
            expected=", ".join(known.operator_identities()),
            actual=", ".join(sorted(unknown)),
        )
    staying = {name: each for name, each in known.operator_identities().items() if name not in leaving}
    now = int(time.time())
    coordinators = [
        read_bytes(path, "coordinator's certificate").decode("ascii", "replace") for path in coordinator_cert or ()
    ]
    cards: list[bytes] = []
    if certificates and known.expires_at <= now:
        output.note(
            "warning: this roster has expired, so its nodes cannot be asked, and the next one keeps their certificates."
            " If these expire soon too, repeat the command when the cluster runs again."
        )
    elif certificates:
        with output.client_of(profile, passphrase_file) as client:
            # Offers are verified with the profile's roster. The coordinator could keep that at keys that were stolen.
            if (pinned := client.profile.roster).digest != known.digest:
                raise RefusedError(
                    Reason.ROSTER,
                    f"{current} is not the roster of your profile, so the offers cannot be verified for it",
                    expected=f"version {pinned.version}, {pinned.digest}",
                    actual=f"version {known.version}, {known.digest}",
                    next_step=f"Name the newest roster. If it is this one, run `keyquorum roster follow {current}`.",
                )
            offers = client.certificate_offers()
        # A card adds its custodian, so one that is dropped could stay by offering a certificate.
        dropped = drop or ()
        cards += [each for each in offers.cards if open_card(each, cluster=known.cluster).custodian.id not in dropped]
        coordinators = coordinators or [*offers.coordinator_tls(known.coordinator_tls, now)]
        count = len(cards) + bool(offers.coordinator)
        output.note(f"The next roster has {count} new TLS certificates.")
    made = change_roster(
        known,
        issued_at=now,
        expires_at=now + round(days * 86400),
        cards=[*cards, *(read_bytes(path, "enrolment card") for path in card or ())],
        drop=drop or (),
        rule=None if quorum is None else rule_of(load_document(read_bytes(quorum, "quorum file"), "quorum file")),
        operators=further_operators(staying, operator_pub or ()),
        operator_threshold=operator_threshold,
        coordinator_tls=coordinators or None,
        log_key=None if log_key is None else read_bytes(log_key, "ledger's keys").decode("utf-8", "replace").strip(),
        log_url=log_url,
        witnesses=[parse_witness(each) for each in witness or ()],
        drop_witnesses=drop_witness or (),
        witnesses_needed=witnesses_needed,
        oldest_release=oldest_release,
        addresses=addresses,
        signers=[each.identity for each in signers],
    )
    for own in dict.fromkeys(filter(None, (profile, *(key.with_name("profile.toml") for key in operator_key)))):
        require_first_of_version(own, made.roster, [signer.identity.public for signer in signers])
        require_open_at_custodians(own, made.roster)
    warn_of_lost_holders(known, made.roster)
    write_new(out, made.envelope, private=False)
    show_unfinished(made.envelope, out, known, as_json)
    if not known.is_migrated:
        output.note(
            f"This roster migrates the cluster. Give it to no other node before `keyquorum-coordinator migrate {out}`"
            " has installed it."
        )


def merge(
    files: Annotated[
        list[Path], typer.Argument(metavar="ROSTER…", help="Copies of one roster with different signatures.")
    ],
    out: _Out,
    as_json: output.JsonOption = False,
) -> None:
    """Combine the signatures from several copies of a roster.

    `keyquorum roster follow` checks whether there are enough.
    """
    from keyquorum.admin.rosters.editing import join_signatures
    from keyquorum.cluster.files.keyfiles import write_new
    from keyquorum_runtime.disk.files import read_bytes

    made = join_signatures([read_bytes(path, "roster") for path in files])
    write_new(out, made.envelope, private=False)
    show_roster(made.roster, None, as_json)


def follow(
    files: Annotated[list[Path], typer.Argument(metavar="ROSTER…", help="The newer rosters, oldest first.")],
    current: Annotated[
        Path | None,
        typer.Option("--from", help="Only verify that ROSTER… follow this roster. The profile is not changed."),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="With --from: write roster.json for coordinators and workers. The file must not exist yet."),
    ] = None,
    operators_out: Annotated[
        Path | None,
        typer.Option(help="With --from: write operators.json for them. The file must not exist yet."),
    ] = None,
    decided: Annotated[
        str | None,
        typer.Option(
            metavar="SHA256",
            help="If your profile has the lost one of two rosters: the last ROSTER's SHA-256, from an operator.",
        ),
    ] = None,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Update your profile to a newer roster.

    The command verifies that each new roster was signed by enough operators of both the previous and the new version.
    If the previous operators have lost their keys, a commit quorum of custodians can sign in their place. Custodians do
    not need this command, because they verify a new roster.json themselves.
    """
    from keyquorum.cluster.files.keyfiles import write_new
    from keyquorum.cluster.profile import follow_profile, leave_lost_roster, load_profile, pins_of
    from keyquorum_core.operators.roster import peek_roster
    from keyquorum_core.operators.succession import approved_by, signed_by
    from keyquorum_core.operators.succession import follow as follow_chain
    from keyquorum_runtime.disk.files import read_bytes

    if current is None and (out is not None or operators_out is not None):
        raise typer.BadParameter("--out and --operators-out need --from; without it, the profile is changed")
    if current is not None and decided is not None:
        raise typer.BadParameter("--decided changes the profile, so it does not work with --from")
    envelopes = [read_bytes(path, "roster") for path in files]
    if current is not None:
        known = peek_roster(read_bytes(current, "roster"))
        newest, *made = pins_of(envelopes, known)
        for path, data in zip((out, operators_out), made, strict=True):
            if path is not None:
                write_new(path, data, private=False)
    else:
        path = output.needs_profile(profile)
        loaded, given = load_profile(path, expired=True), [peek_roster(each) for each in envelopes]
        known, digests = loaded.roster, [each.digest for each in given]
        # The profile may have followed the custodians already.
        pinned = digests.index(known.digest) + 1 if known.digest in digests else 0
        if decided is not None:
            newest = leave_lost_roster(path, envelopes, decided.strip().lower())
            output.note("Restart the programs that use this profile.")
        else:
            newest = follow_profile(path, envelopes[pinned:]) if envelopes[pinned:] else known
        known = loaded.roster_of(given[0].previous)
    before = follow_chain(known, envelopes[:-1])
    custodians = approved_by(envelopes[-1], before)
    if custodians:
        output.note(f"Custodians {', '.join(custodians)} signed in place of the previous operators.")
    show_roster(newest, list(signed_by(envelopes[-1], before)), as_json, before)
