"""``keyquorum prepare``: runs and checks pipelines that prepare data, reverses tokens, and shows privacy budgets."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum.cli.ui.bars import bars

PipelineArgument = Annotated[Path, typer.Argument(metavar="PIPELINE", help="The pipeline (TOML).")]
OutputArgument = Annotated[Path, typer.Argument(metavar="OUT", help="The file to write: .parquet, .arrow or .csv.")]


def run(
    pipeline: PipelineArgument,
    source: Annotated[
        list[Path],
        typer.Argument(metavar="INPUT...", help="Files or folders: Parquet, Arrow, CSV, Excel or JSON Lines."),
    ],
    out: OutputArgument,
    mapping: Annotated[
        Path | None,
        typer.Option(help="Write a sealed mapping to this file. You need it to reverse tokens. Default: no mapping."),
    ] = None,
    push: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Also store OUT as the newest version of this data set."),
    ] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Run a pipeline on INPUT and write the result to OUT.

    Also writes OUT.provenance.json, a signed statement of how OUT was made. Give it to `keyquorum job submit`.

    With --push, the data set carries that statement, and gets the key and classification in the pipeline's [keys]. To
    limit its regions or purposes, use `keyquorum data push` for the first version.
    """
    from keyquorum.cluster.files.keyfiles import Prompt
    from keyquorum.prepare import load_pipeline, prepare
    from keyquorum.sync import connect
    from keyquorum_core.encoding import names

    if push is not None:  # before any privacy budget is spent
        names.check(names.KEY_ID, push, "name of a data set")
    passphrase = output.passphrase_source(passphrase_file)
    if isinstance(passphrase, Prompt):
        passphrase = Prompt(cache(passphrase))  # each step unlocks the keys
    with bars() as report:
        made = prepare(
            output.needs_profile(profile),
            pipeline,
            source,
            out,
            mapping=mapping,
            passphrase=passphrase,
            progress=report,
        )
        facts = made.as_dict()
        if push is not None:
            keys = load_pipeline(pipeline).keys
            key, classification = (keys.key, keys.classification) if keys else (None, None)
            with connect(profile, passphrase=passphrase) as client:
                stored = client.data_push(
                    out, name=push, key=key, classification=classification, new_version=True, progress=report
                )
            facts["pushed"] = stored.reference
    if as_json:
        output.emit(facts)
        return
    output.table("prepared", ("", ""), [(name, _shown(value)) for name, value in facts.items()])


def _shown(value: object) -> object:
    return ", ".join(map(str, value)) if isinstance(value, list) else value


def check(
    pipeline: PipelineArgument,
    source: Annotated[list[Path] | None, typer.Argument(metavar="[INPUT]...", help="Data to check it against.")] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Check a pipeline and show which columns it writes.

    With INPUT, also checks that the pipeline fits its columns. Reads no rows and spends no privacy budget.
    """
    from keyquorum.prepare import check as look

    found, columns = look(pipeline, source or None)
    facts: dict[str, object] = {
        "name": found.name,
        "pipeline_sha256": found.sha256,
        "columns_out": list(columns),
        "needs_key": found.needs_key,
        "dataset": found.dataset,
        "epsilon": found.epsilon_micro / 1_000_000,
    }
    if as_json:
        output.emit(facts)
        return
    output.table("pipeline", ("", ""), [(name, _shown(value)) for name, value in facts.items()])


def detokenize(
    source: Annotated[Path, typer.Argument(metavar="INPUT", help="Data with tokens.")],
    out: OutputArgument,
    mapping: Annotated[Path, typer.Option(help="The sealed mapping from the run that made the tokens.")],
    column: Annotated[list[str], typer.Option(help="A column with tokens. Repeatable.")],
    allow_formulas: Annotated[
        bool, typer.Option("--allow-formulas", help="Write CSV cells that a spreadsheet would run as formulas.")
    ] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Replace tokens with the original values.

    Only the owner who made the tokens can do this.
    """
    from keyquorum.prepare import detokenize as undo

    with bars() as report:
        rows = undo(
            output.needs_profile(profile),
            source,
            out,
            mapping=mapping,
            columns=tuple(column),
            allow_formulas=allow_formulas,
            passphrase=output.passphrase_source(passphrase_file),
            progress=report,
        )
    output.emit({"output": str(out), "rows": rows}) if as_json else output.line(f"{rows} rows in {out}")


def budget(
    dataset: Annotated[str, typer.Argument(metavar="DATASET", help="The data set's id.")],
    amount: Annotated[
        str | None, typer.Option("--set", metavar="EPSILON", help="Set the budget. Default: only show it.")
    ] = None,
    replace: Annotated[bool, typer.Option("--replace", help="With --set: replace an existing budget.")] = False,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show or set the privacy budget of a data set."""
    from keyquorum.addons.prepare.pipeline import epsilon_micro
    from keyquorum.cluster.profile import load_profile
    from keyquorum.prepare import PrivacyLedger, ledger_path

    ledger = PrivacyLedger(ledger_path(load_profile(output.needs_profile(profile)).state_dir))
    if amount is None:
        found = ledger.budget(dataset)
    else:
        found = ledger.set_budget(dataset, epsilon_micro(amount), replace=replace)
    if as_json:
        output.emit(found.as_dict())
        return
    rows = [
        (output.when(each.spent_at), each.epsilon_micro / 1_000_000, each.pipeline_sha256[:16])
        for each in found.spendings
    ]
    output.table(f"privacy budget of {dataset}", ("spent at", "epsilon", "pipeline"), rows)
    output.line(f"{found.left_micro / 1_000_000:g} of {found.epsilon_micro / 1_000_000:g} left")
