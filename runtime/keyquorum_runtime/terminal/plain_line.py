"""Reads a plain and correct command line without typer's parser, which takes 0.15 seconds to load pydantic.

It reads the same declarations as typer. It never refuses and never explains: for help, a mistake, or any form that it
does not know, it returns None, and typer reads the line. A test compares the two for every command.
"""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin, get_type_hints

import typer

from keyquorum_runtime.terminal.commands import Command, CommandGroup, Program

_KNOWN: Final = {
    *("default", "param_decls", "help", "metavar", "show_default"),
    *("envvar", "callback", "parser", "min", "max"),
}
"""The settings of a parameter that this module follows, or that only concern the help."""
_NUMBERS: Final = {int: r"0|[1-9][0-9]{0,14}", float: r"(0|[1-9][0-9]{0,14})(\.[0-9]{1,9})?"}


class PlainLine(NamedTuple):
    """A command with its arguments."""

    command_path: str
    """The program's name and the command's words."""
    function: Callable[..., object]
    params: dict[str, Any]
    paths: dict[str, object]
    """What the user typed for each parameter that is a path."""


class _NotPlainError(Exception):
    """Typer must read this line."""


class _Parameter(NamedTuple):
    name: str
    kind: Any
    """The type of one value."""
    many: bool
    default: object
    is_option: bool
    settings: Mapping[str, Any]
    """What was given to ``typer.Option`` or ``typer.Argument``."""

    @property
    def flags(self) -> list[str]:
        given = self.settings.get("default"), *self.settings.get("param_decls", ())
        declared = [each for each in given if isinstance(each, str)]
        return declared or [f"--{self.name.replace('_', '-')}"]


def read(program: Program, arguments: Sequence[str]) -> PlainLine | None:
    """The command that the line names, or None. Raises what the callbacks of its parameters raise."""
    entry: Command | CommandGroup | None = CommandGroup("", program.commands)
    rest = list(arguments)
    while isinstance(entry, CommandGroup) and not entry.function and rest:
        entry = entry.commands.get(rest.pop(0))
    if not isinstance(entry, Command) or entry.passes_on or entry.placeholder:
        return None
    # With this variable, a shell asks for completions, and no command must run.
    if f"_{program.name}_COMPLETE".replace("-", "_").upper() in os.environ:
        return None
    module, _, name = entry.function.partition(":")
    function = getattr(import_module(module), name)
    try:
        parameters = _parameters(function)
        typed = _split(parameters, rest)
        params = {each.name: _value(each, typed.get(each.name)) for each in parameters}
    except _NotPlainError:
        return None
    params |= {each.name: call(params[each.name]) for each in parameters if (call := each.settings.get("callback"))}
    paths = {each.name: typed.get(each.name) for each in parameters if each.kind is Path}
    path = " ".join([program.name, *arguments[: len(arguments) - len(rest)]])
    return PlainLine(path, function, params, paths)


def _parameters(function: Callable[..., object]) -> list[_Parameter]:
    hints, found = get_type_hints(function, include_extras=True), []
    for name, parameter in inspect.signature(function).parameters.items():
        kind, *notes = get_args(hints[name]) if get_origin(hints[name]) is Annotated else (None,)
        if len(notes) != 1:
            raise _NotPlainError
        is_option, settings = _declaration(notes[0])
        if not settings.keys() <= _KNOWN:
            raise _NotPlainError
        if (callback := settings.get("callback")) and len(inspect.signature(callback).parameters) != 1:
            raise _NotPlainError
        if get_origin(kind) is UnionType and get_args(kind)[1:] == (NoneType,):
            kind = get_args(kind)[0]
        many = get_origin(kind) is list
        kind = get_args(kind)[0] if many else kind
        if kind not in (str, Path, bool, int, float):
            raise _NotPlainError
        found.append(_Parameter(name, kind, many, parameter.default, is_option, settings))
    return found


def _declaration(note: object) -> tuple[bool, Mapping[str, Any]]:
    """Whether the parameter is an option, and its settings that are not the usual ones."""
    for is_option, usual in ((True, typer.Option()), (False, typer.Argument())):
        if type(note) is type(usual):
            return is_option, {name: value for name, value in vars(note).items() if value != vars(usual)[name]}
    raise _NotPlainError


def _split(parameters: Sequence[_Parameter], words: Sequence[str]) -> Mapping[str, Any]:
    """What the user typed for each parameter: a text, a list of texts, or True for a flag."""
    options = {flag: each for each in parameters if each.is_option for flag in each.flags}
    typed: dict[str, Any] = {}
    loose, rest = [], iter(words)
    for word in rest:
        if word == "-" or not word.startswith("-"):
            loose.append(word)
            continue
        flag, equals, text = word.partition("=")
        option = options.get(flag) if flag.startswith("--") else None
        if option is None or (equals and option.kind is bool) or (option.name in typed and not option.many):
            raise _NotPlainError
        value = True if option.kind is bool else text if equals else next(rest, None)
        if value is None:
            raise _NotPlainError
        typed[option.name] = [*typed.get(option.name, ()), value] if option.many else value
    arguments = [each for each in parameters if not each.is_option]
    if any(each.many for each in arguments[:-1]):
        raise _NotPlainError
    for each in arguments:
        if loose:
            typed[each.name], loose = (loose, []) if each.many else (loose[0], loose[1:])
    if loose:
        raise _NotPlainError
    return typed


def _value(parameter: _Parameter, typed: Any) -> object:
    variable = parameter.settings.get("envvar")
    if typed is None and variable is not None:
        if not isinstance(variable, str) or (variable in os.environ and (parameter.many or parameter.kind is bool)):
            raise _NotPlainError
        typed = os.environ.get(variable) or None
    if typed is not None:
        return [_one(parameter, each) for each in typed] if parameter.many else _one(parameter, typed)
    if parameter.default is None:
        return None
    if "parser" in parameter.settings and parameter.default is not inspect.Parameter.empty:
        return _one(parameter, str(parameter.default))
    if not isinstance(parameter.default, parameter.kind):  # it is required, or typer converts the default
        raise _NotPlainError
    return _one(parameter, str(parameter.default)) if parameter.kind is Path else parameter.default


def _one(parameter: _Parameter, text: Any) -> object:
    kind, least, most = parameter.kind, parameter.settings.get("min"), parameter.settings.get("max")
    if kind is bool:
        return True
    if not text or not text.isprintable():
        raise _NotPlainError
    if parser := parameter.settings.get("parser"):
        try:
            return parser(text)
        except typer.BadParameter:
            raise _NotPlainError from None
    if kind is Path and os.path.exists(text) and not os.access(text, os.R_OK):
        raise _NotPlainError
    if kind in _NUMBERS:
        if not re.fullmatch(_NUMBERS[kind], text):
            raise _NotPlainError
        if (least is not None and kind(text) < least) or (most is not None and kind(text) > most):
            raise _NotPlainError
    return kind(text)
