"""``keyquorum bulletin``: makes bulletins, the documents with which a cluster's operators instruct the custodians."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.times import moment
from keyquorum_runtime.terminal.durations import expires_option

if TYPE_CHECKING:
    from keyquorum.admin.documents.bulletins import Trusted
    from keyquorum.admin.documents.lineage import Lineage
    from keyquorum_core.operators.bulletin import Bulletin


KeysOption = Annotated[
    list[Path],
    typer.Option("--operator-key", help="Private key file of an operator who signs. Repeatable."),
]
OutOption = Annotated[Path, typer.Option(help="File for the signed document. It must not exist yet.")]
RosterOption = Annotated[
    Path | None,
    typer.Option(
        help="The cluster's roster, which has its id. Default: the one beside your key, or your profile's.",
        show_default=False,
    ),
]
ReplacesOption = Annotated[
    Path | None,
    typer.Option(
        help="File with the version that is in force. Default: the one that your inbox saw last.", show_default=False
    ),
]


def create(
    kind: Annotated[str, typer.Argument(help="Kind of bulletin: reference-values, inventory, …")],
    body: Annotated[Path, typer.Argument(help="YAML or JSON file with the content.")],
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    version: Annotated[
        int, typer.Option(help="The bulletin's version: 1, or one more than that of the last bulletin of this kind.")
    ],
    operator_key: KeysOption,
    out: OutOption,
    days: Annotated[float, expires_option("bulletin", 90)] = 90,
    roster: RosterOption = None,
    replaces: ReplacesOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Create a bulletin and sign it.

    The content is checked first. Other operators add their signatures with `keyquorum sign FILE`.
    """
    from keyquorum.admin.documents.bulletins import make
    from keyquorum.cluster.files.keyfiles import unlock, write_new
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE
    from keyquorum_runtime.disk.files import read_bytes

    data = read_bytes(body, "body", max_bytes=MAX_BULLETIN_ENVELOPE)
    ask = output.passphrase_source(passphrase_file)
    signers = [unlock(path, "operator", None, ask) for path in operator_key]
    now = int(time.time())
    made, envelope = make(
        kind,
        data,
        cluster=cluster,
        version=version,
        issued_at=now,
        expires_at=now + round(days * 86400),
        signers=[each.identity for each in signers],
        lineage=lineage_of(cluster, operator_key, roster, replaces),
    )
    note_predecessor(made)
    if kind == "reference-values":
        from keyquorum_core.attestation.reference import ReferenceValues

        values = ReferenceValues.read(made)
        for warning in values.warnings():
            output.note(f"warning: {warning}")
        if notice := values.upgrade_notice():
            output.note(f"note: every custodian {notice}.")
    write_new(out, envelope, private=False)
    show_bulletin(made, [each.name for each in signers], as_json)


def renew(
    file: Annotated[Path, typer.Argument(help="The current version of the bulletin.")],
    operators: Annotated[Path, typer.Option(help="operators.json with the operators who signed the current version.")],
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    operator_key: KeysOption,
    out: OutOption,
    days: Annotated[float, expires_option("new version", 90)] = 90,
    roster: RosterOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Sign the next version of a bulletin, with the same content.

    Use it before a bulletin expires, or when new operators must sign what former operators signed. If --out already
    has this renewal from another operator, your signature is added.
    """
    from keyquorum.admin.documents.bulletins import renew as sign_again
    from keyquorum.cluster.files.keyfiles import unlock, write_new
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE
    from keyquorum_runtime.disk.atomic import replace_file
    from keyquorum_runtime.disk.files import read_bytes

    envelope = read_bytes(file, "document", max_bytes=MAX_BULLETIN_ENVELOPE)
    by = trusted(operators, cluster)
    ask = output.passphrase_source(passphrase_file)
    signers = [unlock(path, "operator", None, ask) for path in operator_key]
    begun = read_bytes(out, "the next version", max_bytes=MAX_BULLETIN_ENVELOPE) if out.exists() else b""
    made, signed = sign_again(
        envelope,
        by,
        expires_at=by.now + round(days * 86400),
        signers=[each.identity for each in signers],
        cluster_id=lineage_of(cluster, operator_key, roster, file).cluster_id,
        begun=begun,
    )
    if begun:
        replace_file(out, signed)
    else:
        write_new(out, signed, private=False)
    if made.cluster_id and not made.replaces:
        note_unknown_origin(file)
    show_bulletin(made, [each.name for each in signers], as_json)


def show(
    file: Annotated[Path, typer.Argument(help="A signed bulletin or order.")],
    operators: Annotated[
        Path | None,
        typer.Option(help="operators.json with the operators you trust. Without it, the signatures are not verified."),
    ] = None,
    cluster: Annotated[
        str, typer.Option(help="With --operators: name of the cluster that the bulletin must be for.")
    ] = "",
    as_json: output.JsonOption = False,
) -> None:
    """Show a bulletin or an order, and who has signed it.

    Exit status 1 if a bulletin still needs signatures.
    """
    from keyquorum.admin.keys.orders import is_order, signers_of
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE, peek_bulletin, verify_bulletin
    from keyquorum_runtime.disk.files import read_bytes

    envelope = read_bytes(file, "document", max_bytes=MAX_BULLETIN_ENVELOPE)
    by = None if operators is None else trusted(operators, cluster)
    if by is None:
        output.note("NOT VERIFIED: give --operators and --cluster to verify the signatures.")
    if is_order(envelope):
        show_order(envelope, None if by is None else list(signers_of(envelope, by)), as_json)
        return
    found = peek_bulletin(envelope)
    if by is None:
        show_bulletin(found, None, as_json, body=True)
        return
    # People also see a bulletin that waits for their signature. Scripts get only the error.
    found = verify_bulletin(envelope, found.kind, by.operators, by.threshold if as_json else 1, cluster=by.cluster)
    found.check_time(by.now)
    show_bulletin(found, list(found.signers), as_json, body=True)
    verify_bulletin(envelope, found.kind, by.operators, by.threshold, cluster=by.cluster)


def show_order(order: bytes, signed: list[str] | None, as_json: bool) -> None:
    """Prints everything that an order decides. ``signed`` names operators known to have signed it."""
    import json

    from keyquorum.admin.keys.orders import peek_order
    from keyquorum.cli.commands.keys.key import policy_rows
    from keyquorum_core.ceremony.states import PLAN_LIFETIME

    plan = peek_order(order)
    if as_json:
        facts = {"sha256": plan.digest, "verified": signed is not None, "signed_by": signed or []}
        output.emit({"order": json.loads(plan.to_payload()), **facts})
        return
    what = {
        "generate": "generate it from new random values",
        "rotate": "make it from the current epoch",
        "repair": f"give {plan.target} its seeds again",
        "replace": f"give the seeds of {plan.target} to the custodian that replaces it",
        "destroy": "DESTROY it: data under it can never be decrypted again",
    }
    output.table(
        "",
        ("", ""),
        (
            ("key", f"{plan.key_id} epoch {plan.epoch} in cluster {plan.cluster}"),
            ("order", what[plan.kind]),
            ("valid", f"{output.when(plan.created_at)} to {output.when(plan.created_at + PLAN_LIFETIME)}"),
            ("quorum", plan.quorum.words()),
            ("suite", plan.suite),
            *policy_rows(plan.policy, plan.quorum),
            *(() if plan.policy.recoverable else [("recoverable", "no")]),
            ("certificate", plan.certificate or "-"),
            ("roster", plan.roster_digest),
            ("sha256", plan.digest),
            ("signed by", ", ".join(signed) if signed else "NOT VERIFIED"),
        ),
    )


def lineage_of(cluster: str, keys: list[Path], roster: Path | None, replaces: Path | None) -> Lineage:
    """The cluster's id and the earlier versions, from the signer's files. Warns if the roster is not among them."""
    from keyquorum.admin.documents.lineage import NO_LINEAGE, find_lineage

    found = find_lineage(cluster, keys, roster, replaces)
    if found is None:
        output.note(
            f"warning: no roster of {cluster} was found, so the document has no cluster id. A cluster whose roster"
            " sets a minimum cluster version refuses it. For such a cluster, sign again with --roster roster.json."
        )
    return found or NO_LINEAGE


def note_unknown_origin(file: Path) -> None:
    """Warns that the content of a file without a cluster id gets this cluster's id."""
    output.note(
        f"warning: {file} names no cluster id, so it could be from another cluster with the same name and operators."
        " The new version has its content. Check it with `keyquorum bulletin show`."
    )


def note_predecessor(made: Bulletin) -> None:
    """Warns of a later version that names no predecessor."""
    if made.cluster_id and made.version > 1 and not made.replaces:
        output.note(
            "warning: the document names no predecessor. A custodian's admin can install it, but the ledger takes it"
            " only as the first of its kind. Otherwise sign again with --replaces FILE."
        )


def trusted(operators: Path, cluster: str) -> Trusted:
    """Reads the trusted operators from an ``operators.json``. Without a cluster's name, the command is wrong usage."""
    from keyquorum.admin.documents.bulletins import Trusted
    from keyquorum_core.operators.roster import parse_operators
    from keyquorum_runtime.disk.files import read_bytes

    if not cluster:
        raise typer.BadParameter("--operators needs --cluster, because each bulletin is for one cluster")
    identities, threshold = parse_operators(read_bytes(operators, "operators file"))
    return Trusted(identities, threshold, cluster, int(time.time()))


def show_bulletin(made: Bulletin, signed: list[str] | None, as_json: bool, *, body: bool = False) -> None:
    """Prints a bulletin. ``signed`` names operators known to have signed it."""
    facts: dict[str, object] = {
        "cluster": made.cluster,
        "cluster_id": made.cluster_id,
        "replaces": made.replaces,
        "kind": made.kind,
        "version": made.version,
        "issued_at": made.issued_at,
        "expires_at": made.expires_at,
        "last_moment": made.last_moment,
        "sha256": made.digest,
        "verified": signed is not None,
        "signed_by": signed or [],
    }
    if body:
        facts["body"] = dict(made.body)
    if as_json:
        output.emit(facts)
        return
    times = [("valid", f"{output.when(made.issued_at)} to {output.when(made.expires_at)}")]
    enters = ("can enter the ledger", f"until {moment(made.last_moment)}" if made.last_moment else "at any time")
    if made.kind == "transfer":  # the ledger ignores its other dates
        times = [enters]
    elif made.last_moment:
        times.append(enters)
    output.table(
        "",
        ("", ""),
        (
            ("document", f"{made.name} for {made.cluster}"),
            *times,
            *((("cluster id", made.cluster_id), ("replaces", made.replaces or "nothing")) if made.cluster_id else ()),
            ("sha256", made.digest),
            ("signed by", ", ".join(signed) if signed else "NOT VERIFIED"),
        ),
    )
    if made.kind == "transfer":
        from keyquorum_core.changes.transfers import OwnerTransfer

        found = OwnerTransfer.read(made)
        output.line(f"This is {found.words()}.")
        output.table("", ("", ""), (("retires", found.identity.fingerprint), ("heir", found.heir_fingerprint or "-")))
        if found.heir and found.by_operators:
            output.note(
                f"WARNING: afterwards, no one can decrypt what {found.owner} has under keys that are not recoverable."
                " Its delegations end too."
            )
    elif body:
        _show_body(made)


def _show_body(made: Bulletin) -> None:
    """Prints the body as JSON, and then a policy's files with numbered lines."""
    import json

    from keyquorum_runtime.joining.differences import visible_rows

    rest, files = dict(made.body), made.body.get("policies")
    if isinstance(files, dict) and files and all(isinstance(each, str) for each in files.values()):
        del rest["policies"]
    else:
        files = {}
    # JSON escapes the letters that are invisible, or look like others.
    for each in json.dumps(rest, indent=2, sort_keys=True).split("\n"):
        output.detail(each)
    for name, text in sorted(files.items()):
        output.detail(f"policy file {json.dumps(name)}:")
        for number, line in enumerate(text.removesuffix("\n").split("\n"), 1):
            for row in visible_rows(line):
                output.detail(f"{number:4}  {row}")
