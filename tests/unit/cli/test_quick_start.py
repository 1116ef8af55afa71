"""Quick commands load nothing heavy, and their short way of reading arguments agrees with typer."""

import functools
import inspect
import json
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import typer

from keyquorum import cli
from keyquorum.cli.table import PROGRAM
from keyquorum_runtime.terminal import command_tree, plain_line
from keyquorum_runtime.terminal.commands import Command, HelpSection, Program

HEAVY = (
    *("pydantic", "rich", "yaml", "packaging", "h11", "numpy", "cedarpy", "lxml", "structlog"),
    *("keyquorum.jobs", "keyquorum.admin.proposals", "keyquorum.admin.methods", "keyquorum.addons"),
    *("keyquorum.admin.keys.ceremonies", "keyquorum.admin.rosters", "keyquorum.services", "keyquorum.sharing.grants"),
    *("keyquorum_core.attestation", "keyquorum_core.policy", "keyquorum_core.offline", "keyquorum_runtime.joining"),
)
LOADED = """
import atexit, json, sys
atexit.register(lambda: print(json.dumps(sorted(sys.modules)), file=sys.stderr))
from keyquorum.cli import main
main()
"""


def loaded_by(*arguments):
    """The modules that a command has loaded when it ends."""
    done = subprocess.run([sys.executable, "-c", LOADED, *map(str, arguments)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stderr.splitlines()[-1])


def among(modules, names):
    return sorted({name for name in names for each in modules if f"{each}.".startswith(f"{name}.")})


@pytest.mark.parametrize("word", ["version", "--version", "--help"])
def test_version_and_help_load_no_library(word):
    libraries = ("typer", "grpc", "google", "cryptography", "asyncio", "dataclasses", "keyquorum.cluster", *HEAVY)
    assert among(loaded_by(word), libraries) == []


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("modules", "unused"),
    [
        (
            "admin.keys.commands.key sync admin.keys.methods",
            ("nacl", "cryptography.x509", "keyquorum_core.release.answers"),
        ),
        ("data.commands.seal data.sealed.sealing data.classifications data.file", ()),
        ("data.commands.files sync data.methods data.formats.sealed", ("cryptography.x509", "sqlite3")),
    ],
    ids=["key list", "seal", "data decrypt"],
)
def test_the_modules_of_quick_commands_load_nothing_heavy(modules, unused):
    """If this fails, import the heavy module inside the function that needs it."""
    names = ", ".join(f"keyquorum.{each}" for each in modules.split())
    script = f"import sys, json, {names}; print(json.dumps(list(sys.modules)))"
    assert among(json.loads(subprocess.check_output([sys.executable, "-c", script])), (*HEAVY, *unused)) == []


@pytest.mark.slow
def test_a_member_follows_the_board_without_loading_the_inbox():
    script = "import sys, json, keyquorum.admin.proposals.joining; print(json.dumps(list(sys.modules)))"
    unused = ("keyquorum.admin.proposals.inbox", "keyquorum.jobs", "keyquorum_core.policy", "yaml")
    assert among(json.loads(subprocess.check_output([sys.executable, "-c", script])), unused) == []


@pytest.mark.slow
def test_a_plain_command_line_loads_neither_pydantic_nor_rich(tmp_path, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "a passphrase for a test")
    assert among(loaded_by("identity", "create", "ada", "--out", tmp_path), ("pydantic", "rich")) == []


def commands(table=PROGRAM.commands, words=()):
    for name, entry in table.items():
        if isinstance(entry, Command):
            yield (*words, name), entry
        else:
            yield from commands(entry.commands, (*words, name))


def lines_for(entry):
    """The shortest line, one with every parameter, and variations that are odd or wrong."""
    try:
        parameters = plain_line._parameters(command_tree._load(entry.function))
    except plain_line._NotPlainError:
        return
    least, most = [], []
    for each in parameters:
        value = {int: str(each.settings.get("min") or 1), float: "1.5", Path: "./some/file"}.get(each.kind, "a b")
        if not each.is_option:
            words = [value]
        else:
            words = each.flags[-1:] if each.kind is bool else [each.flags[0], "-/", f"{each.flags[-1]}={value}"]
            words = words[-1:] if each.kind in (int, float) or not each.many else words
        most += words * (1 + each.many) if "/" not in "".join(each.flags) else []
        least += words if each.default is inspect.Parameter.empty else []
    yield from (least, most, least[1:], [*least, "more"], [*least, "--"], [*most, "--json=1"])


@pytest.mark.slow
def test_a_plain_line_means_the_same_as_for_typer(monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PROFILE", "~/profile.toml")
    load, seen, compared = command_tree._load, {}, set()

    @contextmanager
    def around(context, paths):
        seen.update(path=context.command_path, paths=paths)
        yield

    def recording(name):
        return functools.wraps(load(name))(lambda **params: seen.update(params=params))

    monkeypatch.setattr(command_tree, "_load", recording)
    root = typer.main.get_command(command_tree.build(PROGRAM, around=around))
    for words, entry in commands():
        for rest in lines_for(entry):
            line = plain_line.read(PROGRAM, [*words, *rest])
            if line is None:
                continue
            root.main([*words, *rest], prog_name="keyquorum", standalone_mode=False)
            assert (line.command_path, line.params) == (seen["path"], seen["params"])
            assert all(type(value) is type(seen["params"][name]) for name, value in line.params.items())
            assert {name: typed for name, typed in line.paths.items() if typed} == {
                name: list(typed) if isinstance(typed, tuple) else typed
                for name, typed in seen["paths"].items()
                if typed
            }
            compared.add(" ".join(words))
    assert {"key list", "seal", "data decrypt", "job show", "secret encrypt"} <= compared


@pytest.mark.parametrize(
    "line",
    ["", "key", "key list -h", "key list --help", "key list --jso", "key list more", "key show", "key list --profile"],
)
def test_help_and_mistakes_are_left_to_typer(line):
    assert plain_line.read(PROGRAM, line.split()) is None


def test_a_shell_that_asks_for_completions_runs_no_command(monkeypatch):
    monkeypatch.setenv("_KEYQUORUM_COMPLETE", "complete_bash")
    assert plain_line.read(PROGRAM, ["key", "list"]) is None


RAISED = []


def fails() -> None:
    """Fail."""
    raise RAISED[0]


@pytest.mark.parametrize(
    "error", [typer.BadParameter("not so"), typer.Exit(3), typer.Abort(), KeyboardInterrupt(), EOFError()], ids=repr
)
def test_a_plain_line_ends_as_with_typer(error, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "failing", sys.modules[__name__])
    program = Program("keyquorum", "1", "", [HelpSection("", {"fail": Command("failing:fails")})])
    monkeypatch.setattr(cli, "PROGRAM", program)
    RAISED[:] = [error]
    assert plain_line.read(program, ["fail"]) is not None
    quick = cli.run(["fail"]), capsys.readouterr()
    monkeypatch.setattr(plain_line, "read", lambda *_: None)
    assert (cli.run(["fail"]), capsys.readouterr()) == quick
    assert quick[0] != 0
