"""The ``keyquorum`` command. Exit status: 0 for success, 1 for an error (with a reason code), 2 for wrong usage.

This module imports only the table of commands, so that ``--help`` and ``--version`` answer quickly.

- ``table``: all commands, and the module that has each
- ``commands``: the commands of each feature
- ``examples``: the examples in the commands' help
- ``plugins``: commands that other distributions add
- ``ui``: options and output that several commands share
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from keyquorum.cli.table import PROGRAM
from keyquorum_runtime.terminal.commands import overview

if TYPE_CHECKING:
    import typer

_YOUNG_OBJECTS = 200_000
"""New objects between two collections. Imports make about half as many, and almost no garbage."""


def build() -> typer.Typer:
    """Returns this distribution's commands, and those of other installed distributions."""
    from keyquorum.cli.plugins import added
    from keyquorum.cli.ui.pipes import piped
    from keyquorum_runtime.terminal import command_tree

    return command_tree.build(PROGRAM, added, piped)


def run(arguments: Sequence[str] | None = None) -> int:
    """Runs one command line and returns its exit status. Errors that a user can cause are printed, not raised."""
    from keyquorum.cli.ui import output
    from keyquorum_core.errors import KeyquorumError
    from keyquorum_runtime.terminal.refusals import VERBOSE

    given = list(sys.argv[1:] if arguments is None else arguments)
    VERBOSE.set(False)
    try:
        build()(given, prog_name=PROGRAM.name)
    except SystemExit as stop:
        return stop.code if isinstance(stop.code, int) else int(stop.code is not None)
    except KeyquorumError as error:
        output.show_error(error, as_json="--json" in given)
        return 1
    return 0


def main() -> None:
    """The entry point of the console script."""
    match sys.argv[1:]:
        case ["--help" | "-h" | "help"]:
            print(overview(PROGRAM))
        case ["--version"]:
            print(PROGRAM.version_line)
        case _:
            gc.set_threshold(_YOUNG_OBJECTS)
            from keyquorum.cli.ui import output

            output.take_process()
            status = run()
            gc.freeze()  # the exit need not search all modules for cycles
            sys.exit(status)
