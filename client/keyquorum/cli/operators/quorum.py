"""``keyquorum quorum``: explains a quorum rule before a cluster uses it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output

if TYPE_CHECKING:
    from keyquorum_core.deciding import Decisions

__all__ = ["explain", "show_limits"]


def explain(
    file: Annotated[
        str, typer.Argument(help="YAML or JSON file with 'custodians' and 'quorum'. Use - for standard input.")
    ],
    as_json: output.JsonOption = False,
) -> None:
    """Show what a quorum rule means.

    How few custodians could collude, how many may fail, and how many must agree on a decision.
    """
    from keyquorum.cluster.files.documents import MAX_DOCUMENT, load_document
    from keyquorum_core.deciding import decisions
    from keyquorum_core.operators.roster import MAX_COSIGNERS
    from keyquorum_core.quorum import load_quorum_document
    from keyquorum_runtime.disk.files import read_bytes

    if file == "-":
        data = sys.stdin.buffer.read(MAX_DOCUMENT + 1)
    else:
        data = read_bytes(Path(file), "quorum file", max_bytes=MAX_DOCUMENT + 1)
    quorum = load_quorum_document(load_document(data, "quorum document"))
    report, decided = quorum.resilience(), decisions(quorum, cosigners=MAX_COSIGNERS)
    if as_json:
        custodians = [{"id": each.id, "jurisdiction": each.jurisdiction} for each in quorum.committee]
        output.emit(
            {
                "rule": quorum.rule,
                "words": quorum.words(),
                "custodians": custodians,
                "resilience": report.as_dict(),
                "decisions": decided.as_dict(),
                "maximal_unqualified_sets": [list(members) for members in quorum.maximal_unqualified_sets],
            }
        )
        return
    typer.echo(f"A quorum is {quorum.words()}.\n")
    output.table(
        "Resilience",
        ("question", "answer", "for example"),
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
        [(each.id, each.jurisdiction, report.seeds_per_custodian[each.id]) for each in quorum.committee],
    )


def show_limits(decided: Decisions) -> None:
    """Prints a warning for each guarantee that the quorum rule does not give."""
    for limit in decided.limits:
        output.note(f"WARNING: {limit}")
