"""Makes typer's commands from a program's table. It imports a command's module when the command is first used.

The programs that use this module depend on typer. Typer does not export the types of contexts and formatters, so they
are ``Any`` here.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import cache
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import typer
import typer.main
from typer.core import TyperCommand, TyperGroup

from keyquorum_runtime.terminal.commands import Command, CommandGroup, HelpSection, Program, overview
from keyquorum_runtime.terminal.refusals import VERBOSE
from keyquorum_runtime.terminal.wrapping import wrapped_to

Added = Callable[[], Mapping[str, Any]]
"""Returns typer's commands that other distributions add to a group, by name."""

Around = Callable[[Any, Mapping[str, object]], AbstractContextManager[None]]
"""Encloses each command. It gets the context, and what the user typed for each parameter that is a path."""

_TYPED = "keyquorum.typed"
_EXAMPLES = "keyquorum.examples"
_WIDTH = 100
_GLOBAL_FLAGS = ("--json", "--verbose")
_GLOBAL_VALUES = ("--profile", "--passphrase-file", "--dir")


def build(program: Program, added: Added = dict, around: Around | None = None) -> typer.Typer:
    """Returns the program as typer's application. ``added`` is called only for a name that the table does not have."""
    added = cache(added)

    class Root(_Group):
        def __init__(self, **settings: Any) -> None:
            super().__init__(**settings)
            self.commands = _Commands(program.commands, added)  # type: ignore[assignment]

        def format_help(self, ctx: Any, formatter: Any) -> None:
            formatter.write(overview(program))

        def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
            VERBOSE.set(False)
            ctx.meta[_EXAMPLES] = program.examples
            return super().parse_args(ctx, _in_usual_order(self, args))

    def show_version(asked: bool) -> None:
        if asked:
            typer.echo(program.version_line)
            raise typer.Exit

    def show_all(asked: bool) -> None:
        if asked:
            typer.echo(overview(_with_added(program, added()), everything=True))
            raise typer.Exit

    def options(
        version: bool = typer.Option(False, "--version", callback=show_version, is_eager=True),
        help_all: bool = typer.Option(False, "--help-all", callback=show_all, is_eager=True, hidden=not program.folded),
    ) -> None:
        """The options before a command. Their callbacks do the work."""

    return typer.Typer(
        name=program.name,
        cls=Root,
        callback=options,
        no_args_is_help=True,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": _WIDTH, "obj": around},
    )


def _in_usual_order(root: Any, args: list[str]) -> list[str]:
    """Moves global options from before the command to after its words, and reads ``help X`` as ``X --help``."""
    command, words, rest = root, list[str](), list(args)
    early: list[list[str]] = []
    while rest and hasattr(command, "commands"):
        if command is not root and command.invoke_without_command and rest[0].startswith("-"):
            break  # the group has options of its own
        option, equals, _ = rest[0].partition("=")
        length = 1 if rest[0] in _GLOBAL_FLAGS or equals else 2
        if (rest[0] in _GLOBAL_FLAGS or option in _GLOBAL_VALUES) and len(rest) >= length:
            early.append(rest[:length])
            del rest[:length]
        elif rest[0] == "help":
            rest = [*rest[1:], "--help"]
        elif not rest[0].startswith("-") and rest[0] in command.commands:
            words.append(rest.pop(0))
            command = command.commands[words[-1]]
        else:
            break
    known = {name for parameter in command.params for name in parameter.opts}
    if hasattr(command, "commands") and not known & {*_GLOBAL_FLAGS, *_GLOBAL_VALUES}:
        return [*words, *rest]  # the user gets help, or the error for an unknown command
    # A shell's alias can give a profile and a passphrase to every command, also to those that need neither.
    needless = {"--profile", "--passphrase-file"} - known
    return [*words, *(word for given in early if given[0].partition("=")[0] not in needless for word in given), *rest]


def _without_verbose(command: Any, ctx: Any, args: list[str]) -> list[str]:
    """Takes ``--verbose`` out of a command's options. Every command accepts it."""
    takes_value = {
        name for option in command.params if option.param_type_name == "option" and not option.is_flag
        for name in option.opts
    }  # fmt: skip
    kept: list[str] = []
    words = iter(args)
    for word in words:
        if word == "--verbose":
            VERBOSE.set(True)
        elif word == "--" or not (word.startswith("-") or ctx.allow_interspersed_args):
            return [*kept, word, *words]
        else:
            kept += [word, *islice(words, int(word in takes_value))]
    return kept


def examples_of(table: str, command_path: str) -> list[str]:
    """The lines of a command's examples, for a shell. ``table`` is :attr:`Program.examples`."""
    program, _, words = command_path.partition(" ")
    examples: Mapping[str, Mapping[str, str]] = _load(table) if table else {}
    return [
        line for purpose, arguments in examples.get(words, {}).items()
        for line in (f"# {purpose}.", f"{program} {arguments}")
    ]  # fmt: skip


def _with_added(program: Program, added: Mapping[str, Any]) -> Program:
    others = {name: Command("", _summary(each)) for name, each in added.items() if name not in program.commands}
    if not others:
        return program
    return program._replace(sections=[*program.sections, HelpSection("From other distributions", others)])


class _Commands(Mapping[str, Any]):
    """The commands of one group. Each is made when it is first asked for."""

    def __init__(self, table: Mapping[str, Command | CommandGroup], added: Added) -> None:
        self._table = table
        self._added = added
        self._made: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._made:
            self._made[name] = self._make(name)
        return self._made[name]

    def __iter__(self) -> Iterator[str]:
        return iter({**self._table, **self._added()})

    def __len__(self) -> int:
        return len({**self._table, **self._added()})

    def _make(self, name: str) -> Any:
        entry = self._table.get(name)
        if entry is None:
            return self._added()[name]
        if isinstance(entry, CommandGroup):
            made = _group(name, entry)
            made.commands = _Commands(entry.commands, lambda: getattr(self._added().get(name), "commands", {}))
        elif entry.placeholder and name in self._added():
            made = self._added()[name]
        else:
            made = _command(name, entry)
        return made


def _load(path: str) -> Any:
    module, _, name = path.partition(":")
    return getattr(import_module(module), name)


def _command(name: str, entry: Command) -> Any:
    settings = {
        "allow_interspersed_args": not entry.passes_on,
        "ignore_unknown_options": entry.placeholder,
        "allow_extra_args": entry.placeholder,
    }
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command(name, cls=PlainCommand, context_settings=settings)(_load(entry.function))
    return typer.main.get_command(app)


def _group(name: str, entry: CommandGroup) -> Any:
    app = typer.Typer(name=name, cls=_Group, rich_markup_mode=None)
    if entry.function:
        app.callback(invoke_without_command=True)(_load(entry.function))
    else:
        app.info.help = entry.summary
        app.info.no_args_is_help = True
    return typer.main.get_group(app)


class PlainCommand(TyperCommand):
    """A command whose help names the values of options as manual pages do: ``--out PATH``, not ``--out <path>``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        given = _without_verbose(self, ctx, args)
        rest: list[str] = super().parse_args(ctx, list(given))
        ctx.meta[_TYPED] = _as_typed(self, ctx, given)  # a path no longer shows whether it was ./-
        return rest

    def invoke(self, ctx: Any) -> Any:
        if ctx.obj is None or self.callback is None:
            return super().invoke(ctx)
        types = get_type_hints(inspect.unwrap(self.callback))
        typed = ctx.meta[_TYPED]
        with ctx.obj(ctx, {name: typed.get(name) for name in ctx.params if _value(types.get(name)) == "PATH"}):
            return super().invoke(ctx)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        arguments = [each for each in self.params if each.param_type_name == "argument"]
        return ["[OPTIONS]", *(_argument(each) if each.required else f"[{_argument(each)}]" for each in arguments)]

    def format_help_text(self, ctx: Any, formatter: Any) -> None:
        super().format_help_text(ctx, formatter)
        if lines := examples_of(ctx.meta.get(_EXAMPLES, ""), ctx.command_path):
            formatter.write("\nExamples:\n")
            formatter.write(wrapped_to("".join(f"  {line}\n" for line in lines), formatter.width))

    def format_options(self, ctx: Any, formatter: Any) -> None:
        _write_parameters(self, ctx, formatter)


class _Group(TyperGroup):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        given = _without_verbose(self, ctx, args)
        rest: list[str] = super().parse_args(ctx, list(given))
        _as_typed(self, ctx, given)
        return rest

    def format_options(self, ctx: Any, formatter: Any) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, _summary(each)) for name, each in self.commands.items()])
        if self.params:
            _write_parameters(self, ctx, formatter)


def _as_typed(command: Any, ctx: Any, given: list[str]) -> Any:
    """What the user typed for each parameter. Warns if a later value replaces an earlier one.

    That is no error, because scripts override their own defaults in this way. A value can be secret, and is not shown.
    """
    typed, _, order = command.make_parser(ctx).parse_args(given)
    for option, count in Counter(order).items():
        if count == 1 or option.multiple or ctx.resilient_parsing:
            continue
        if option.secondary_opts or not option.is_flag:
            name = "/".join([option.opts[0], *option.secondary_opts[:1]])
            typer.echo(f"warning: {name} takes one value, but was given {count} times. Only the last counts.", err=True)
    return typed


def _summary(command: Any) -> str:
    """The first sentence of a command's help."""
    paragraph = " ".join((command.help or "").partition("\n\n")[0].split())
    return paragraph.partition(". ")[0].removesuffix(".") + "."


def _write_parameters(command: Any, ctx: Any, formatter: Any) -> None:
    types = get_type_hints(inspect.unwrap(command.callback))
    rows: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
    for each in command.get_params(ctx):
        record = each.get_help_record(ctx)
        if record is None:  # hidden
            continue
        names, text = record
        if each.param_type_name == "argument":
            rows["Arguments"].append((_argument(each), text.removesuffix("[required]").rstrip()))
        elif each.is_flag:
            rows["Options"].append((names, text))
        else:
            rows["Options"].append((f"{each.opts[0]} {each.metavar or _value(types[each.name])}", text))
    for title, listed in rows.items():
        if listed:
            with formatter.section(title):
                formatter.write_dl(listed, col_max=24)


def _argument(parameter: Any) -> str:
    name: str = (parameter.metavar or parameter.name.upper()).strip("[].…")
    return name if parameter.nargs == 1 else f"{name}..."


def _value(annotation: Any) -> str:
    """What the help calls an option's value of this type."""
    if get_origin(annotation) is Literal:
        return "|".join(map(str, get_args(annotation)))
    if get_args(annotation):  # a list of something, or something optional
        return _value(get_args(annotation)[0])
    return {Path: "PATH", int: "N", float: "N"}.get(annotation, "TEXT")
