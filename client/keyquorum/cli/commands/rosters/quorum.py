"""``keyquorum quorum``: explains a quorum rule before a cluster uses it."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keyquorum.cli.ui import output
from keyquorum.cli.ui.lists import by_name
from keyquorum_runtime.terminal.wrapping import echo

if TYPE_CHECKING:
    from keyquorum_core.commit_quorums import CommitQuorums

_ANY_COUNTRY = "CH"
"""Stands in for unknown jurisdictions, and is never shown."""


def explain(
    file: Annotated[
        str,
        typer.Argument(
            help="cluster.yaml, or another YAML or JSON file with 'custodians' and 'quorum'. Use - for standard input."
        ),
    ] = "cluster.yaml",
    jurisdiction: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=CC", help="A custodian's country, which cluster.yaml does not state. Repeatable."),
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show what a quorum rule guarantees.

    The output says how many custodians would have to collude to get a key, how many may fail, and how many form a
    commit quorum.
    """
    from keyquorum.cluster.files.documents import MAX_DOCUMENT, load_document
    from keyquorum_core.commit_quorums import decisions
    from keyquorum_core.operators.roster import MAX_COSIGNERS
    from keyquorum_core.quorum import load_quorum_document
    from keyquorum_runtime.disk.files import read_bytes

    if file == "-":
        data = sys.stdin.buffer.read(MAX_DOCUMENT + 1)
    else:
        data = read_bytes(Path(file), "quorum file", max_bytes=MAX_DOCUMENT + 1)
    document, has_countries = load_document(data, "quorum document"), True
    if isinstance(document, dict) and isinstance(document.get("custodians"), dict):
        document, has_countries = _from_declaration(document, jurisdiction or [])
    elif jurisdiction:
        raise typer.BadParameter("this file states the jurisdictions itself", param_hint="--jurisdiction")
    quorum = load_quorum_document(document)

    def known(rows: Iterable[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
        return [row for row in rows if has_countries or "jurisdiction" not in row[0]]

    report, decided = quorum.resilience(), decisions(quorum, cosigners=MAX_COSIGNERS)
    if as_json:
        custodians = [dict(known([("id", each.id), ("jurisdiction", each.jurisdiction)])) for each in quorum.committee]
        output.emit(
            {
                "rule": quorum.rule,
                "words": quorum.words(),
                "custodians": custodians,
                "resilience": dict(known(report.as_dict().items())),
                "decisions": decided.as_dict(),
                "maximal_unqualified_sets": [list(members) for members in quorum.maximal_unqualified_sets],
            }
        )
        return
    echo(f"A quorum is {quorum.words()}.\n")
    output.table(
        "Resilience",
        ("question", "answer", "for example"),
        known(
            (
                (
                    "fewest custodians that could collude",
                    report.fewest_custodians_to_collude,
                    ", ".join(report.custodians_example),
                ),
                (
                    "fewest jurisdictions that could collude",
                    report.fewest_jurisdictions_to_collude,
                    ", ".join(report.jurisdictions_example),
                ),
                ("custodians that may fail, no matter which", report.most_that_may_fail, ""),
                ("custodians with a veto", len(report.veto_holders), ", ".join(report.veto_holders)),
                ("jurisdictions with a veto", len(report.veto_jurisdictions), ", ".join(report.veto_jurisdictions)),
                ("seeds of an epoch", report.seed_count, ""),
            )
        ),
    )
    output.table(
        "Decisions: new epochs, ledger history, new operators",
        ("question", "answer"),
        (
            ("custodians that can always decide, no matter which", f"{decided.size} of {report.custodians}"),
            ("custodians that every decision needs", ", ".join(decided.needed) or "none"),
        ),
    )
    show_limits(decided)
    output.table(
        "Custodians",
        ("custodian", "jurisdiction", "seeds"),
        [
            (each.id, each.jurisdiction if has_countries else "-", report.seeds_per_custodian[each.id])
            for each in quorum.committee
        ],
    )
    if not has_countries:
        output.note("To see what jurisdictions could do, give each custodian's country: --jurisdiction NAME=CC")


def _from_declaration(declaration: Mapping[str, Any], options: Sequence[str]) -> tuple[dict[str, object], bool]:
    """The quorum document for a cluster.yaml, and whether it has the real jurisdictions.

    Custodians state their jurisdictions only when they join. A rule that only counts custodians does not need them.
    """
    countries = by_name(((option.partition("=")[0], option.partition("=")[2]) for option in options), "--jurisdiction")
    names, rule = list(declaration["custodians"]), declaration.get("quorum")
    rule = rule if isinstance(rule, dict) else {"at_least": rule}
    if (countries or rule.keys() != {"at_least"}) and countries.keys() != set(names):
        wanted = " ".join(f"--jurisdiction {name}=CC" for name in names)
        raise typer.BadParameter(f"cluster.yaml does not state the custodians' countries. Give each of them: {wanted}")
    custodians = [{"id": name, "jurisdiction": countries.get(name, _ANY_COUNTRY)} for name in names]
    return {"custodians": custodians, "quorum": rule}, bool(countries)


def show_limits(decided: CommitQuorums) -> None:
    """Prints a warning for each guarantee that the quorum rule does not give."""
    for limit in decided.limits:
        output.note(f"WARNING: {limit}")
