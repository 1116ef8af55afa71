"""``keyquorum roster``: creates and shows rosters, the signed documents that list a cluster's custodians."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.terminal.durations import expires_option

if TYPE_CHECKING:
    from collections.abc import Iterable

    from keyquorum_core.crypto.signing import PublicIdentity
    from keyquorum_core.operators.roster import Roster


WitnessOption = Annotated[
    list[str] | None,
    typer.Option(
        "--witness",
        metavar="NAME,URL,KEYS",
        help="An independent witness of the ledger. KEYS is its verifier key, or a file with it. Repeatable.",
    ),
]
WitnessesNeededOption = Annotated[
    int | None,
    typer.Option(
        "--witnesses-needed", metavar="N", help="How many of the witnesses must cosign. Default: more than half."
    ),
]


def create(
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    card: Annotated[
        list[Path],
        typer.Option(help="Enrolment card of a custodian (card.json). Repeat the option for each custodian."),
    ],
    quorum: Annotated[Path, typer.Option(help="YAML or JSON file with the quorum rule.")],
    operator_key: Annotated[list[Path], typer.Option(help="Private key file of an operator who signs. Repeatable.")],
    coordinator_cert: Annotated[list[Path], typer.Option(help="TLS certificate of a coordinator (PEM). Repeatable.")],
    out: Annotated[Path, typer.Option(help="File for the roster. It must not exist yet.")],
    log_key: Annotated[Path, typer.Option(help="The coordinator's log.vkey.")],
    log_url: Annotated[
        str, typer.Option(help="URL where the ledger can be read (http or https), without a slash at the end.")
    ] = "",
    witness: WitnessOption = None,
    witnesses_needed: WitnessesNeededOption = None,
    operator_pub: Annotated[
        list[Path] | None,
        typer.Option(help="Public key file of another operator, who does not sign now. Repeatable."),
    ] = None,
    operator_threshold: Annotated[int, typer.Option(help="How many operators must sign the next roster.")] = 1,
    operators_out: Annotated[
        Path | None, typer.Option(help="Also write operators.json. Nodes and clients need it to verify rosters.")
    ] = None,
    committee: Annotated[str, typer.Option(help="The committee's name.")] = "main",
    days: Annotated[float, expires_option("roster", 365)] = 365,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create and sign the first roster of a cluster."""
    from keyquorum.admin.rosters.editing import assemble_roster, parse_witness, rule_of
    from keyquorum.cluster.files.documents import load_document
    from keyquorum.cluster.files.keyfiles import unlock, write_new
    from keyquorum_core.operators.roster import operators_file
    from keyquorum_runtime.disk.files import read_bytes

    ask = output.passphrase_source(passphrase_file)
    signers = [unlock(path, "operator", None, ask) for path in operator_key]
    operators = further_operators({each.name: each.identity.public for each in signers}, operator_pub or ())
    now = int(time.time())
    made = assemble_roster(
        cluster=cluster,
        committee=committee,
        issued_at=now,
        expires_at=now + round(days * 86400),
        cards=[read_bytes(path, "enrolment card") for path in card],
        rule=rule_of(load_document(read_bytes(quorum, "quorum file"), "quorum file")),
        operators=operators,
        operator_threshold=operator_threshold,
        signers=[each.identity for each in signers],
        coordinator_tls=[
            read_bytes(path, "coordinator's certificate").decode("ascii", "replace") for path in coordinator_cert
        ],
        log_key=read_bytes(log_key, "ledger's keys").decode("utf-8", "replace").strip(),
        log_url=log_url,
        witnesses=[parse_witness(each) for each in witness or ()],
        witnesses_needed=witnesses_needed,
    )
    write_new(out, made.envelope, private=False)
    if operators_out is not None:
        write_new(operators_out, operators_file(operators, operator_threshold), private=False)
    show_unfinished(made.envelope, out, None, as_json)


def show(
    file: Annotated[Path, typer.Argument(help="The roster.")],
    operators: Annotated[
        Path | None,
        typer.Option(help="operators.json with the operators you trust. Without it, the signatures are not verified."),
    ] = None,
    previous: Annotated[
        Path | None,
        typer.Option(help="The version before it. Default: your profile's; with --operators, also beside FILE."),
    ] = None,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show a roster: its keys, quorum rule and signatures, and what it changes."""
    from keyquorum.admin.rosters.review import find_previous, own_previous, read_previous
    from keyquorum_core.operators.roster import open_roster, open_signed_roster, parse_operators, peek_roster
    from keyquorum_runtime.disk.files import read_bytes

    envelope = read_bytes(file, "roster")
    roster = peek_roster(envelope)
    if previous:
        before: Roster | None = read_previous(roster, previous)
    else:
        before = own_previous(roster, profile) if operators is None else find_previous(roster, file, profile)
    if roster.previous and before is None:
        output.note(f"Give version {roster.version - 1} with --previous to see the changes.")
    if operators is None:
        output.note("NOT VERIFIED: give --operators to verify the signatures.")
        show_roster(roster, None, as_json, before)
        ask_for_signatures(envelope, file, before)
        return
    trusted, threshold = parse_operators(read_bytes(operators, "operators file"))
    roster = open_roster(envelope, trusted, threshold, int(time.time()))
    _, signed = open_signed_roster(envelope, trusted, threshold)
    show_roster(roster, list(signed), as_json, before)


def show_unfinished(envelope: bytes, file: Path, before: Roster | None, as_json: bool) -> None:
    """Prints a roster that was just signed, and who must sign next."""
    from keyquorum.admin.rosters.review import signers_among
    from keyquorum_core.operators.roster import peek_roster

    roster = peek_roster(envelope)
    signed = {name for each in (roster, before) if each is not None for name in signers_among(each, envelope)}
    show_roster(roster, sorted(signed), as_json, before)
    ask_for_signatures(envelope, file, before)


def ask_for_signatures(envelope: bytes, file: Path, before: Roster | None) -> None:
    """Says whose signatures a roster still needs."""
    from keyquorum.admin.rosters.review import missing_signatures

    if missing := missing_signatures(envelope, before):
        output.note(f"This roster is not valid yet: it needs {', and '.join(missing)}.")
        output.note(f"The next operator runs: keyquorum sign {file} --operator-key KEY")


def warn_of_lost_holders(before: Roster, after: Roster) -> None:
    """Warns if the custodians that stay are no quorum for the existing epochs."""
    staying = {custodian.id for custodian in before.custodians} & {custodian.id for custodian in after.custodians}
    if not before.quorum_of().is_qualified(staying):
        output.note(
            f"WARNING: of the present custodians, only {', '.join(sorted(staying)) or 'none'} would stay. That is no"
            " quorum, so NO EXISTING DATA could be decrypted. Add the new custodians first, let the owners"
            " rewrap, and only then remove the old ones."
        )
    elif len(staying) < len(before.custodians):
        output.note(
            "Data under an epoch of earlier custodians may need those that leave. See `keyquorum status` first."
        )


def further_operators(known: dict[str, PublicIdentity], files: Iterable[Path]) -> dict[str, PublicIdentity]:
    """Adds operators from public key files to ``known``. Raises ``ROLE`` for a file that is not another operator's."""
    from keyquorum.cluster.files.keyfiles import read_public_keys

    operators = dict(known)
    for path in files:
        public = read_public_keys(path)
        if public.role != "operator" or operators.get(public.name, public.identity) != public.identity:
            raise MalformedError(
                Reason.ROLE,
                f"{path} is not the key file of another operator",
                expected="role operator, and a name that no other operator has",
                actual=f"{public.role} {public.name}",
            )
        operators[public.name] = public.identity
    return operators


def show_roster(roster: Roster, signed: list[str] | None, as_json: bool, before: Roster | None = None) -> None:
    """Prints a roster, and its changes since ``before``. ``signed`` names the operators whose signatures were verified;
    None: none were."""
    from keyquorum.cli.commands.rosters.quorum import show_limits
    from keyquorum_core.commit_quorums import decisions
    from keyquorum_core.operators.roster import MAX_COSIGNERS
    from keyquorum_runtime.joining.differences import certificate_facts, changes

    quorum = roster.quorum_of()
    decided = decisions(quorum, cosigners=MAX_COSIGNERS)
    coordinators = [certificate_facts(pem) for pem in roster.coordinator_tls]
    changed = None if before is None else changes(before, roster)
    facts = {
        "coordinators": [each._asdict() for each in coordinators],
        "operator_fingerprints": {each.name: each.identity.fingerprint for each in roster.operators},
        "changes": changed,
        "cluster": roster.cluster,
        "committee": roster.committee,
        "version": roster.version,
        "issued_at": roster.issued_at,
        "expires_at": roster.expires_at,
        "sha256": roster.digest,
        "oldest_release": roster.oldest_release,
        "cluster_id": roster.cluster_id,
        "verified": signed is not None,
        "signed_by": signed or [],
        "operators": [each.name for each in roster.operators],
        "operator_threshold": roster.operator_threshold,
        "quorum": quorum.rule,
        "quorum_words": quorum.words(),
        "quorum_limits": list(decided.limits),
        "log": roster.log_key.origin if roster.log_key is not None else "",
        "log_key": roster.log_key.encode() if roster.log_key is not None else "",
        "log_url": roster.log_url,
        "witnesses": [each.as_json() for each in roster.independent],
        "witnesses_needed": roster.witnesses_needed,
        "custodians": [
            {
                "id": each.id,
                "jurisdiction": each.jurisdiction,
                "address": each.address,
                "fingerprint": each.identity.fingerprint,
            }
            for each in roster.custodians
        ],
    }
    if as_json:
        output.emit(facts)
        return
    output.table(
        "",
        ("", ""),
        (
            ("cluster", f"{roster.cluster}, committee {roster.committee}, version {roster.version}"),
            ("valid", f"{output.when(roster.issued_at)} to {output.when(roster.expires_at)}"),
            ("sha256", roster.digest),
            ("minimum cluster version", roster.oldest_release or "none"),
            ("signed by", ", ".join(signed) if signed else "NOT VERIFIED"),
            ("next roster needs", f"{roster.operator_threshold} of {', '.join(o.name for o in roster.operators)}"),
            ("quorum", quorum.words()),
            ("ledger", _ledger(roster)),
            ("ledger history committed by", _deciders(roster)),
        ),
    )
    # Lines instead of a table, which would break the fingerprints in a narrow terminal.
    for custodian in roster.custodians:
        output.line(f"  custodian {custodian.id} in {custodian.jurisdiction} {custodian.place}")
        output.line(f"    {custodian.identity.fingerprint}")
    for operator in roster.operators:
        output.line(f"  operator {operator.name}\n    {operator.identity.fingerprint}")
    for name, digest, end in coordinators:
        output.line(f"  coordinator certificate {name}, until {output.when(end)}\n    {digest}")
    output.line("")
    if roster.independent:
        output.table(
            f"Witnesses of the ledger ({roster.witnesses_needed} must cosign)",
            ("witness", "keys", "URL"),
            [(each.name, ", ".join(_KINDS[key.type] for key in each.keys), each.url) for each in roster.independent],
        )
    show_limits(decided)
    if changed is not None:
        output.line("\n".join([f"Changes since version {roster.version - 1}", *(changed or ["none"])]))


_KINDS = {0x04: "Ed25519", 0x06: "ML-DSA-44"}


def _deciders(roster: Roster) -> str:
    trust = roster.log_trust()
    return trust.deciders() if trust is not None else "-"


def _ledger(roster: Roster) -> str:
    if roster.log_key is None:
        return "NONE: custodians release no keys with this roster"
    where = f" at {roster.log_url}" if roster.log_url else ""
    return f"{roster.log_key.origin}, key {roster.log_key.ed25519.key_id.hex()}{where}"
