"""The pages of all commands. They have what ``--help`` prints, and come from the same parsers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import typer.main

from keyquorum.cli import build
from keyquorum.cli.table import PROGRAM
from keyquorum_admission.cli import app as admission
from keyquorum_coordinator.cli import app as coordinator
from keyquorum_custodian.cli import app as custodian
from keyquorum_gpu_worker.cli import app as worker
from keyquorum_runtime.terminal.command_tree import examples_of
from scripts.reference.markdown import page, prose, summary, table

_SOURCE = "the commands' docstrings and options"
_ROLES = {
    "keyquorum-custodian": (custodian, "Set up, run and look after a custodian."),
    "keyquorum-coordinator": (coordinator, "Set up, run and look after a coordinator."),
    "keyquorum-worker": (worker, "Run jobs and services on an attested machine."),
    "keyquorum-admission": (admission, "Run the webhook for Kubernetes, and check manifests."),
}
_INTRODUCTION = """\
These pages have the same text as `--help`, which works after every command. `keyquorum` ends with the status 0 for \
success, 1 for an error with a [reason code](../reason-codes.md), and 2 for wrong usage. With `--json`, it prints an \
error as JSON too.

`--profile`, `--passphrase-file`, `--dir`, `--json` and `--verbose` may also come before the command. `--verbose` adds \
technical details to errors. A duration is written as `90s`, `5m`, `1h30m`, `30d`, `2w` or `1y`. Commands accept \
the first four or more characters of an id, if only one job, grant, service, ceremony or drill begins with them.

If you repeat an option that takes a list, all values count. For any other option, the last value counts, and the \
command warns."""
_PLUGIN = "`age-plugin-keyquorum` has no commands of its own: [age and SOPS](../../guides/owner/age.md) start it."


class _Help:
    """Takes the place of typer's formatter, and keeps the rows of each section."""

    def __init__(self) -> None:
        self.sections: dict[str, list[tuple[str, str]]] = {}
        self._rows: list[tuple[str, str]] = []

    @contextmanager
    def section(self, title: str) -> Iterator[None]:
        self._rows = self.sections.setdefault(title, [])
        yield

    def write_dl(self, rows: Iterable[tuple[str, str]], **layout: int) -> None:
        self._rows += [(names, text) for names, text in rows if "--help" not in names]


def pages() -> dict[str, str]:
    client: Any = typer.main.get_command(build())
    result, overview = {}, [_INTRODUCTION]
    for section in PROGRAM.sections:
        rows = []
        for name in section.commands:
            words, command = f"keyquorum {name}", client.commands[name]
            result[f"commands/{name}.md"] = page(words, _SOURCE, list(_described(words, command))[1:])
            rows.append((f"[{words}]({name}.md)", prose(summary(command.help))))
        overview += [f"## {section.title}", table(("command", "purpose"), rows)]
    for program, (app, purpose) in _ROLES.items():
        root = typer.main.get_command(app)
        root.help = purpose
        result[f"commands/{program}.md"] = page(program, _SOURCE, list(_described(program, root))[1:])
    roles = [(f"[{program}]({program}.md)", purpose) for program, (_, purpose) in _ROLES.items()]
    overview += ["## The roles' programs", table(("program", "purpose"), roles), _PLUGIN]
    return result | {"commands/README.md": page("Commands", _SOURCE, overview)}


def _described(words: str, command: Any) -> Iterator[str]:
    """The heading and the parts of a command, and of those below it."""
    below = getattr(command, "commands", {})
    yield f"## {words.partition(' ')[2]}"
    yield prose(command.help)
    if not below or command.invoke_without_command:
        yield from _usage(words, command)
    yield table(("command", "purpose"), (_row(f"{words} {name}", each) for name, each in below.items()))
    for name, each in below.items():
        yield from _described(f"{words} {name}", each)


def _row(words: str, command: Any) -> tuple[str, str]:
    heading = words.partition(" ")[2]
    return f"[{heading}](#{heading.replace(' ', '-')})", prose(summary(command.help))


def _usage(words: str, command: Any) -> Iterator[str]:
    context, shown = command.context_class(command, info_name=words), _Help()
    command.format_options(context, shown)
    yield f"```text\nUsage: {words} {' '.join(command.collect_usage_pieces(context))}\n```"
    if examples := examples_of(PROGRAM.examples if words.startswith("keyquorum ") else "", words):
        yield "```sh\n" + "\n".join(examples) + "\n```"
    rows = [*shown.sections.get("Arguments", ()), *shown.sections.get("Options", ())]
    # A table has no way to show | inside code.
    yield table(("argument or option", "meaning"), ((f"`{n.replace('|', '` or `')}`", prose(t)) for n, t in rows))
