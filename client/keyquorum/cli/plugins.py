"""Commands that other distributions add, through the entry point group ``keyquorum.commands``.

Each entry point is a callable ``register(app: typer.Typer) -> None``. ``app`` has an empty group for each group of the
table, so that ``register`` can add commands to it.
"""

from __future__ import annotations

from collections.abc import Mapping

import typer
import typer.main

from keyquorum.cli.table import PROGRAM
from keyquorum_runtime.extras import MissingExtraError
from keyquorum_runtime.terminal.command_tree import PlainCommand
from keyquorum_runtime.terminal.commands import CommandGroup

_ENTRY_POINTS = "keyquorum.commands"


def added() -> Mapping[str, object]:
    """The commands and groups of other distributions, by name."""
    app, _ = _register_all()
    for group in (app, *(each.typer_instance for each in app.registered_groups if each.typer_instance)):
        for command in group.registered_commands:
            command.cls = PlainCommand
    return typer.main.get_group(app).commands


def not_installed(context: typer.Context) -> None:
    """Runs on this machine, and needs the extra 'local'."""
    _, problem = _register_all()
    raise MissingExtraError("local", f"'{context.command_path}'", problem or "keyquorum-local")


def _register_all() -> tuple[typer.Typer, str]:
    """Returns what the entry points have registered, and the problem if one of them cannot be loaded."""
    from importlib.metadata import entry_points

    app, problem = typer.Typer(rich_markup_mode=None), ""
    for name, entry in PROGRAM.commands.items():
        if isinstance(entry, CommandGroup):
            app.add_typer(typer.Typer(name=name))
    for point in sorted(entry_points(group=_ENTRY_POINTS), key=lambda each: each.name):
        try:
            point.load()(app)
        except (ImportError, AttributeError) as error:
            problem = f"{point.name} cannot be loaded: {error}"
    return app, problem
