"""A program's commands as plain data, and the overview that ``--help`` prints.

This module imports almost nothing, so that ``--help`` and ``--version`` answer quickly.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Command(NamedTuple):
    """A command. Its function's docstring is its help."""

    function: str
    """``module:function``. The module is imported when the command is used."""
    summary: str = ""
    """Its line in the program's overview. A command in a group needs none."""
    passes_on: bool = False
    """Whether options after the first argument belong to another program."""
    placeholder: bool = False
    """Whether another distribution brings the real command. ``function`` runs if it does not."""


class CommandGroup(NamedTuple):
    """Commands that begin with the same word."""

    summary: str
    commands: Mapping[str, Command | CommandGroup]
    function: str = ""
    """``module:function`` that runs if the user names the group alone."""


class HelpSection(NamedTuple):
    """The commands of one kind of user, or of one task."""

    title: str
    commands: Mapping[str, Command | CommandGroup]
    folded: bool = False
    """Whether ``--help`` lists only the names. ``--help-all`` describes them."""


class Program(NamedTuple):
    """A program with all its commands."""

    name: str
    version: str
    summary: str
    """One line."""
    sections: Sequence[HelpSection]
    examples: str = ""
    """``module:name`` of a mapping from a command's words to its examples, each by its description."""

    @property
    def commands(self) -> dict[str, Command | CommandGroup]:
        return {name: each for section in self.sections for name, each in section.commands.items()}

    @property
    def folded(self) -> bool:
        return any(section.folded for section in self.sections)

    @property
    def version_line(self) -> str:
        return f"{self.name} {self.version}"


def overview(program: Program, *, everything: bool = False) -> str:
    """The text of ``--help``, or of ``--help-all``, for 80 columns."""
    width = max(map(len, program.commands))
    folded = [section for section in program.sections if section.folded and not everything]
    lines = [f"Usage: {program.name} COMMAND [ARGS]...", program.summary]
    for section in program.sections:
        if section not in folded:
            lines += ["", f"{section.title}:"]
            lines += [f"  {name:<{width}}  {each.summary}" for name, each in section.commands.items()]
    if folded:
        lines.append("")
        title_width = max(len(section.title) for section in folded) + 1
        lines += [f"{section.title + ':':<{title_width}} {' '.join(section.commands)}" for section in folded]
    lines += ["", f"`{program.name} help COMMAND` explains a command."]
    if folded:
        lines[-1] += " --help-all describes all of them."
    lines.append("Other options: --verbose, --version, --install-completion, --show-completion")
    return "\n".join(lines)
