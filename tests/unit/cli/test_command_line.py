"""Tests what all programs' command lines have in common: help, version, completion, and what they import."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
import typer.main
from typer.testing import CliRunner

import keyquorum.cli
import keyquorum_admission.cli
import keyquorum_coordinator.cli
import keyquorum_custodian.cli
import keyquorum_gpu_worker.cli
from deploy.guest.__main__ import app as guest_app
from deploy.images.__main__ import _arguments as image_arguments
from keyquorum.cli.table import PROGRAM

APPS = {
    "keyquorum": keyquorum.cli.build(),
    "keyquorum-custodian": keyquorum_custodian.cli.app,
    "keyquorum-coordinator": keyquorum_coordinator.cli.app,
    "keyquorum-worker": keyquorum_gpu_worker.cli.app,
    "keyquorum-admission": keyquorum_admission.cli.app,
}


def said(program, *words):
    result = CliRunner().invoke(APPS[program], list(words), prog_name=program)
    assert result.exit_code == 0, f"{program} {words}: {result.output} {result.exception!r}"
    return result.output


def every_command(command, words=()):
    yield words, command
    for name, below in getattr(command, "commands", {}).items():
        yield from every_command(below, (*words, name))


def imported_by(module, *words):
    """The modules that a new interpreter has loaded after the command line, and its output."""
    code = f"import atexit, sys; atexit.register(lambda: print(*sys.modules, file=sys.stderr)); import {module} as m"
    command = [sys.executable, "-c", f"{code}; m.main()", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    return set(done.stderr.split()), done.stdout


def test_the_overview_fits_one_screen_and_names_every_command():
    lines = said("keyquorum", "--help").splitlines()
    assert len(lines) <= 23  # the shell's prompt takes one more
    assert max(map(len, lines)) < 80
    described = {line.split()[0] for line in said("keyquorum", "--help-all").splitlines() if line.startswith("  ")}
    assert described == set(PROGRAM.commands)
    assert described <= set(" ".join(lines).split())


@pytest.mark.slow
@pytest.mark.parametrize("program", APPS)
def test_every_command_explains_itself_in_80_columns(program):
    for words, _ in every_command(typer.main.get_command(APPS[program])):
        text = said(program, *words, "-h")
        assert text.startswith(" ".join(["Usage:", program, *words]))
        assert "<bool>" not in text
        assert [line for line in text.splitlines() if len(line) > 80] == []


@pytest.mark.parametrize("program", APPS)
def test_every_program_prints_its_version(program):
    assert said(program, "--version") == f"{program} {keyquorum.__version__}\n"


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("keyquorum jo", ["join", "job"]),
        ("keyquorum job re", ["result"]),
        ("keyquorum job submit --cl", ["--classification"]),
        ("keyquorum-custodian qua", ["quarantine"]),
        ("keyquorum-coordinator ledger v", ["verify"]),
        ("keyquorum-worker run --on", ["--once"]),
        ("keyquorum-admission se", ["serve"]),
    ],
)
def test_bash_completes_commands_and_options(line, offered):
    program = line.split()[0]
    script = f"""
        eval "$({program} --show-completion)"
        COMP_WORDS=({line}) COMP_CWORD={line.count(" ")}
        $(complete -p {program} | grep -o '_[a-z_]*_completion') {program}
        echo "${{COMPREPLY[@]}}"
    """
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    command = ["bash", "--norc", "-c", script]
    done = subprocess.run(command, env=os.environ | {"PATH": path}, capture_output=True, text=True, check=True)
    assert done.stdout.split() == offered


@pytest.mark.parametrize("word", ["--help", "-h", "--version"])
def test_help_and_version_load_only_the_table(word):
    modules, printed = imported_by("keyquorum.cli", word)
    assert printed == said("keyquorum", word)
    assert not {"typer", "keyquorum_core.errors", "importlib.metadata"} & modules


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "words"),
    [
        ("keyquorum.cli", ("job", "submit")),
        ("keyquorum_custodian.cli", ("serve",)),
        ("keyquorum_coordinator.cli", ("ledger", "verify")),
        ("keyquorum_gpu_worker.cli", ("run",)),
    ],
)
def test_a_command_loads_no_module_of_another_group(module, words):
    table = importlib.import_module(module).PROGRAM.commands

    def modules_of(entry):
        below = getattr(entry, "commands", {}).values()
        return {entry.function.partition(":")[0]}.union(*map(modules_of, below))

    others = set().union(*map(modules_of, table.values())) - modules_of(table[words[0]])
    modules, _ = imported_by(module, *words, "-h")
    assert modules & (others | {"rich", "grpc"}) == set()


@pytest.mark.parametrize("program", APPS)
def test_no_option_loses_a_value_silently(program, capsys):
    tried = 0
    for words, command in every_command(typer.main.get_command(APPS[program])):
        for option in [each for each in command.params if each.param_type_name == "option" and not each.is_flag]:
            command.params = [option]
            option.handle_parse_result = lambda context, values, rest: (None, rest)  # "1" does not fit every type
            command.make_context(program, [option.opts[0], *["1"] * option.nargs] * 2)
            warned = f"{option.opts[0]} takes one value" in capsys.readouterr().err
            assert warned != option.multiple, (words, option.opts)
            assert option.multiple or "commas" not in (option.help or ""), (words, option.opts)
            tried += 1
    assert tried


def test_the_builders_of_images_warn_of_a_repeated_option(monkeypatch, capsys):
    twice = ["--out", "first", "--out", "second"]
    typer.main.get_command(guest_app).commands["build"].make_context("build", list(twice))
    monkeypatch.setattr("sys.argv", ["images", *twice])
    monkeypatch.setattr("shutil.which", str)
    given = image_arguments()
    assert (given.out.name, given.suite, given.base) == ("second", "trixie", None)
    assert capsys.readouterr().err.count("warning: --out takes one value") == 2


def test_a_repeated_option_warns_without_its_values(tmp_path, capsys):
    assert keyquorum.cli.run(["key", "list", "--profile", "first", f"--profile={tmp_path}/second.toml"]) == 1
    warning, *error = capsys.readouterr().err.splitlines()
    assert warning == "warning: --profile takes one value, but was given 2 times. Only the last counts."
    assert "second.toml" in "".join(error)


@pytest.mark.parametrize(
    "line",
    [
        "grant create cohort --to bob --expires 1d --output a=1KiB --output a=1GiB",
        "grant request bob/cohort . --output a=1KiB --output a=1GiB",
        "roster change roster.json --operator-key key --out next --address a=none --address a=host:1",
    ],
)
def test_a_name_with_two_values_is_wrong_usage(line, capsys):
    assert keyquorum.cli.run(line.split()) == 2
    assert "'a' has two different values" in capsys.readouterr().err
