"""``keyquorum policy``: checks, tests, explains, analyzes and signs policies, and compiles controls. Works offline."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keyquorum.cli.commands.documents.bulletin import ReplacesOption, RosterOption, lineage_of, note_predecessor
from keyquorum.cli.ui import output
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.terminal.durations import expires_option

if TYPE_CHECKING:
    from keyquorum.admin.policies.sources import PolicySource
    from keyquorum_core.offline.policy.scenarios import Scenario
    from keyquorum_core.policy.explain import Explanation


_Policies = Annotated[
    str,
    typer.Argument(
        metavar="POLICIES",
        help="A folder with *.cedar files, one such file, a controls.yaml, a policy bundle, or the name of a set from"
        " `keyquorum policy controls list`.",
    ),
]
_Table = Annotated[
    list[Path] | None,
    typer.Option(
        "--scenarios",
        help="File with scenarios (YAML). Repeatable. Default: the set's own scenarios, if POLICIES is a set.",
    ),
]
_SignerKey = Annotated[
    list[Path],
    typer.Option("--operator-key", help="Private key file of an operator who signs. Repeatable."),
]


def check(policies: _Policies, as_json: output.JsonOption = False) -> None:
    """Check policies against the schema and list them."""
    from keyquorum.admin.policies.sources import load_source

    source = load_source(policies)
    lists = source.policies.lists
    rows = [
        {"policy": each.id, "effect": each.effect, "actions": list(each.actions), "file": each.file}
        for each in source.policies.policies
    ]
    if as_json:
        output.emit({"valid": True, "policies": rows, "lists": list(lists), "digest": source.digest})
        return
    output.table("Policies", ("policy", "effect", "actions", "file"), [_cells(row) for row in rows])
    output.line(f"Valid policies: {len(rows)}. Lists that they use: {', '.join(lists) or 'none'}.")


def _cells(row: dict[str, Any]) -> list[str]:
    return [", ".join(value) if isinstance(value, list) else str(value) for value in row.values()]


def run_scenarios(policies: _Policies, scenarios: _Table = None, as_json: output.JsonOption = False) -> None:
    """Test policies with scenarios.

    Exit status 1 if the decision in a scenario is not the expected one, so that you can use it in CI.
    """
    from keyquorum.admin.policies.sources import load_source
    from keyquorum_core.offline.policy.scenarios import run

    source = load_source(policies)
    outcomes = run(source.engine(), _scenarios(source, scenarios))
    failed = [each for each in outcomes if not each.passed]
    if as_json:
        output.emit({"passed": not failed, "scenarios": [each.as_dict() for each in outcomes]})
    else:
        for each in outcomes:
            found, wanted = each.decision, each.scenario
            output.line(f"{'ok    ' if each.passed else 'FAILED'}  {wanted.name}")
            if not each.passed:
                by = "" if wanted.by is None else f" by {', '.join(wanted.by) or 'no policy'}"
                output.line(f"          expected {wanted.expect}{by}")
                output.line(f"          got      {found.outcome} by {', '.join(found.policies) or 'no policy'}")
        output.line(f"{len(outcomes) - len(failed)} of {len(outcomes)} scenarios passed.")
    if failed:
        raise typer.Exit(1)


def _scenarios(source: PolicySource, tables: list[Path] | None) -> tuple[Scenario, ...]:
    from keyquorum.admin.policies.sources import SETS, load_scenarios, set_scenarios

    if not tables and source.name in SETS:
        return set_scenarios(source.name)
    if not tables:
        raise typer.BadParameter("no scenarios: give --scenarios FILE")
    return tuple(each for table in tables for each in load_scenarios(table))


def explain(
    policies: _Policies,
    scenario: Annotated[str, typer.Option(help="Name of the scenario to explain. Default: all scenarios.")] = "",
    scenarios: _Table = None,
    every: Annotated[
        bool, typer.Option("--all", help="Also show policies for which several conditions do not hold.")
    ] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Explain the decision in a scenario.

    Shows which policies match, and which of their conditions hold, with the values.
    """
    from keyquorum.admin.policies.sources import load_source
    from keyquorum_core.policy.explain import explain as explained

    source = load_source(policies)
    found = _scenarios(source, scenarios)
    chosen = [each for each in found if scenario in ("", each.name)]
    if not chosen:
        raise MalformedError(
            Reason.POLICY,
            "no such scenario",
            expected=", ".join(each.name for each in found)[:300],
            actual=scenario[:200],
        )
    told = [(each, source.engine().decide(each.request), explained(source.policies, each.request)) for each in chosen]
    if as_json:
        output.emit(
            [
                {"scenario": each.name, "decision": decision.as_dict(), **explanation.as_dict()}
                for each, decision, explanation in told
            ]
        )
        return
    for each, decision, explanation in told:
        output.line(f"{each.name}: {decision.outcome}, by {', '.join(decision.policies) or 'default'}")
        _show(explanation, every)


def _show(explanation: Explanation, every: bool) -> None:
    shown = [each for each in explanation.policies if every or len(each.unmet) <= 1]
    for each in shown:
        verdict = "matches" if each.matched else "does not match"
        output.line(f"  {each.policy.effect} {each.policy.id} ({each.policy.file}) {verdict}")
        for condition in each.conditions:
            mark = {True: "+", False: "-", None: "?"}[condition.holds]
            values = ", ".join(f"{name} = {value}" for name, value in condition.values)
            output.line(f"    {mark} {condition.text}" + (f"    [{values}]" if values else ""))
    hidden = len(explanation.policies) - len(shown)
    if hidden:
        output.line(f"  other policies, with several conditions that do not hold: {hidden} (see --all)")


def analyze(
    policies: Annotated[
        list[str],
        typer.Argument(
            metavar="POLICIES…",
            help="Policies, as for `policy check`. With --quorum: CUSTODIAN=POLICIES for each custodian, or signed"
            " bundles, which name their custodians.",
        ),
    ],
    quorum: Annotated[
        Path | None,
        typer.Option(
            help="YAML or JSON file with 'custodians' and 'quorum', as for `quorum explain`. Default: only look for"
            " policies that never match."
        ),
    ] = None,
    classification: Annotated[
        list[str] | None,
        typer.Option(help="Classification to check. Repeatable. Default: all in the policies."),
    ] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Find mistakes in policies.

    Warns about policies that can never match. With --quorum, also warns about classifications for which no quorum would
    ever release a key. Exit status 1 if there is a warning. See docs/guides/operator/policy.md for the limits of this
    search.
    """
    from keyquorum.admin.policies.sources import load_source
    from keyquorum.cluster.files.documents import load_document
    from keyquorum_core.offline.policy.analyze import classifications_of, dead_policies, unreleasable
    from keyquorum_core.quorum import load_quorum_document
    from keyquorum_runtime.disk.files import read_bytes

    named = [_named(each) for each in policies]
    sources = {where: load_source(where) for _, where in named}
    findings = [(where, each) for where, source in sources.items() for each in dead_policies(source.policies)]
    if quorum is not None:
        rule = load_quorum_document(load_document(read_bytes(quorum, "quorum file"), "quorum document"))
        seats = {}
        for name, where in named:
            # A bundle of `cluster apply` also names the custodians that have left.
            present = [each for each in sources[where].custodians if each in rule.ids]
            for custodian in (name,) if name else present or sources[where].custodians:
                if custodian in seats:
                    output.note(f"warning: {custodian} has several policies. {where} replaces the earlier ones.")
                seats[custodian] = sources[where].policies
        unknown = sorted(set(seats) - set(rule.ids))
        if unknown or not seats:
            raise MalformedError(
                Reason.POLICY,
                "it is not clear which custodian each policy is for",
                expected=f"CUSTODIAN=POLICIES for {', '.join(rule.ids)}",
                actual=", ".join(unknown)[:200] or "no custodian is named",
            )
        wanted = classification or classifications_of(seats.values())
        findings += [
            ("quorum", each)
            for each in unreleasable(
                seats, rule, wanted, progress=lambda what: None if as_json else output.note(f"searching: {what}")
            )
        ]
    if as_json:
        output.emit({"findings": [{"where": where, **each.as_dict()} for where, each in findings]})
    else:
        for where, each in findings:
            output.line(f"{where}: {each.kind} {each.about}: {each.message}" + ("" if each.proven else " (not proven)"))
        if not findings:
            output.line("No warnings.")
    if findings:
        raise typer.Exit(1)


def _named(argument: str) -> tuple[str, str]:
    name, equals, where = argument.partition("=")
    return (name, where) if equals else ("", argument)


def sign(
    policies: _Policies,
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    version: Annotated[int, typer.Option(help="Its version: 1, or one more than the last one's.")],
    operator_key: _SignerKey,
    out: Annotated[Path, typer.Option(help="File for the policy bundle. It must not exist yet.")],
    custodian: Annotated[
        list[str] | None,
        typer.Option(
            help="Id of a custodian that the policies are for. Repeatable. Default: they are for the coordinator."
        ),
    ] = None,
    days: Annotated[float, expires_option("policy bundle", 365, 3660)] = 365,
    roster: RosterOption = None,
    replaces: ReplacesOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Sign a policy bundle for custodians or for the coordinator.

    Other operators add their signatures with `keyquorum sign FILE`.
    """
    from keyquorum.admin.policies.sources import load_source, sign_policy

    source = load_source(policies)
    envelope = sign_policy(
        source,
        [keys.identity for keys in _unlocked(operator_key, passphrase_file)],
        cluster=cluster,
        custodians=custodian or (),
        version=version,
        now=int(time.time()),
        days=days,
        lineage=lineage_of(cluster, operator_key, roster, replaces),
    )
    _write(out, envelope, as_json)


def sign_list(
    name: Annotated[str, typer.Argument(help="Kind of list: export or sanctions.")],
    file: Annotated[Path, typer.Argument(help="YAML or JSON file with the list, as 'entries'.")],
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    version: Annotated[int, typer.Option(help="The list's version: 1, or one more than the last one's.")],
    operator_key: _SignerKey,
    out: Annotated[Path, typer.Option(help="File for the signed list. It must not exist yet.")],
    days: Annotated[float, expires_option("list", 30, 3660)] = 30,
    roster: RosterOption = None,
    replaces: ReplacesOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Sign an export or sanctions list, which policies can use."""
    from keyquorum.admin.policies.sources import sign_list as signed

    signers = [keys.identity for keys in _unlocked(operator_key, passphrase_file)]
    lineage = lineage_of(cluster, operator_key, roster, replaces)
    envelope = signed(
        name, file, signers, cluster=cluster, version=version, now=int(time.time()), days=days, lineage=lineage
    )
    _write(out, envelope, as_json)


def _unlocked(paths: list[Path], passphrase_file: Path | None) -> list[Any]:
    from keyquorum.cluster.files.keyfiles import unlock

    ask = output.passphrase_source(passphrase_file)
    return [unlock(path, "operator", None, ask) for path in paths]


def _write(out: Path, envelope: bytes, as_json: bool) -> None:
    from keyquorum.cluster.files.keyfiles import write_new
    from keyquorum_core.operators.bulletin import peek_bulletin

    write_new(out, envelope, private=False)
    found = peek_bulletin(envelope)
    note_predecessor(found)
    if as_json:
        output.emit({"file": str(out), "kind": found.kind, "version": found.version, "digest": found.digest})
    else:
        output.line(f"Wrote {found.name}, digest {found.digest}, to {out}")
        output.note("If more operators must sign, each runs `keyquorum sign FILE` on their own machine.")


# -- controls ----------------------------------------------------------------------------------------------------------


def controls_list(as_json: output.JsonOption = False) -> None:
    """List the sets of controls that are part of keyquorum."""
    from keyquorum.admin.policies.sources import SETS, load_controls

    found = [load_controls(name) for name in SETS]
    if as_json:
        output.emit(
            [
                {"name": each.name, "title": each.title, "classifications": [row.classification for row in each.rows]}
                for each in found
            ]
        )
        return
    output.table(
        "Controls",
        ("set", "title", "classifications"),
        [(each.name, each.title, ", ".join(row.classification for row in each.rows)) for each in found],
    )


_Controls = Annotated[
    str, typer.Argument(metavar="CONTROLS", help="A controls.yaml, or the name of a set from `controls list`.")
]


def controls_show(controls: _Controls) -> None:
    """Print controls as a Markdown table, for readers who do not know Cedar."""
    from keyquorum.admin.policies.sources import load_controls
    from keyquorum_core.offline.policy.controls_table import table

    typer.echo(table(load_controls(controls)), nl=False)


def controls_compile(
    controls: _Controls,
    out: Annotated[
        Path, typer.Option(help="Folder for the policies and the table. Existing files are never replaced.")
    ],
    as_json: output.JsonOption = False,
) -> None:
    """Compile controls to policies (*.cedar) and a Markdown table (CONTROLS.md)."""
    from keyquorum.admin.policies.sources import compile_set, load_controls
    from keyquorum.cluster.files.keyfiles import write_new
    from keyquorum_core.errors import UnavailableError
    from keyquorum_core.offline.policy.controls_table import table

    texts = {**compile_set(controls), "CONTROLS.md": table(load_controls(controls))}
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"the folder {out} cannot be created", actual=error.strerror) from None
    for name, text in texts.items():
        write_new(out / name, text.encode(), private=False)
    if as_json:
        output.emit({"folder": str(out), "files": sorted(texts)})
    else:
        output.line(f"Wrote {', '.join(sorted(texts))} to {out}")
