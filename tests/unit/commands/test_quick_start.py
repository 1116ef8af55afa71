"""Quick commands load nothing heavy, and their short ways give what typer and rich give."""

import functools
import inspect
import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import typer

from keyquorum import cli
from keyquorum.cli.table import PROGRAM
from keyquorum.cli.ui import tables
from keyquorum_runtime.terminal import command_tree, plain_line
from keyquorum_runtime.terminal.commands import Command, HelpSection, Program

HEAVY = (
    *("pydantic", "rich", "yaml", "packaging", "h11", "numpy", "cedarpy", "lxml", "structlog"),
    *("keyquorum.jobs", "keyquorum.admin.inbox", "keyquorum.admin.operators", "keyquorum.admin.methods"),
    *("keyquorum_core.attestation", "keyquorum_core.policy", "keyquorum_core.offline", "keyquorum_runtime.joining"),
)
QUICK = ("list", "decrypt", "seal")
MOST_MODULES = 400
"""A module costs a quick command about a quarter of a percent of its time."""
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


@pytest.mark.parametrize(
    ("modules", "unused"),
    [
        ("cli.operators.key sync admin.key_methods", ("nacl", "cryptography.x509", "keyquorum_core.release.answers")),
        ("cli.owners.seal data.sealed.sealing data.classifications data.file", ()),
        ("cli.owners.data sync data.methods data.formats.sealed", ("cryptography.x509", "sqlite3")),
    ],
    ids=["key list", "seal", "data decrypt"],
)
def test_the_modules_of_quick_commands_load_nothing_heavy(modules, unused):
    """If this fails, import the heavy module inside the function that needs it."""
    names = ", ".join(f"keyquorum.{each}" for each in modules.split())
    script = f"import sys, json, {names}; print(json.dumps(list(sys.modules)))"
    assert among(json.loads(subprocess.check_output([sys.executable, "-c", script])), (*HEAVY, *unused)) == []


def test_a_member_follows_the_board_without_loading_the_inbox():
    script = "import sys, json, keyquorum.admin.inbox.joining; print(json.dumps(list(sys.modules)))"
    unused = ("keyquorum.admin.inbox.decisions", "keyquorum.jobs", "keyquorum_core.policy", "yaml")
    assert among(json.loads(subprocess.check_output([sys.executable, "-c", script])), unused) == []


def test_a_plain_command_line_loads_neither_pydantic_nor_rich(tmp_path, monkeypatch):
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "a passphrase for a test")
    assert among(loaded_by("identity", "create", "ada", "--out", tmp_path), ("pydantic", "rich")) == []


def test_a_command_gets_the_rest_of_typer_when_it_needs_it():
    script = """
import sys
from keyquorum_runtime.terminal import late_typer
late_typer.install()
import typer
early = typer.Option
option, argument = typer.Option("--flag", "-f", help="early"), typer.Argument(metavar="A")
assert [name for name in sys.modules if name.startswith("typer.")] == []
typer.echo("late")
assert "typer.main" in sys.modules and typer.Typer is typer.main.Typer
real = typer.Option("--flag", "-f", help="early"), typer.Argument(metavar="A"), typer.Option()
assert [(type(each), vars(each)) for each in (option, argument, early())] == [(type(each), vars(each)) for each in real]
assert not hasattr(typer, "no_such_name")
"""
    assert subprocess.check_output([sys.executable, "-c", script]) == b"late\n"


DECLARATIONS = """
import json, sys
from keyquorum import cli
if sys.argv[1] == "late":
    cli._load_late()
from keyquorum.cli.table import PROGRAM
from keyquorum_runtime.terminal import plain_line
for words in json.load(sys.stdin):
    line = plain_line.read(PROGRAM, words)
    print(words, line and (line.command_path, line.params, line.paths))
assert ("typer.params" in sys.modules) == (sys.argv[1] != "late")
"""


def test_a_plain_line_means_the_same_before_typer_is_loaded():
    quick = [(words, entry) for words, entry in commands() if words[0] in ("key", "data", "seal")]
    lines = [[*words, *rest] for words, entry in quick if words[-1] in QUICK for rest in lines_for(entry)]
    usual, late = (
        subprocess.check_output([sys.executable, "-c", DECLARATIONS, way], text=True, input=json.dumps(lines))
        for way in ("-", "late")
    )
    assert late == usual
    assert all(f"{name}', {{" in usual for name in QUICK)


@pytest.mark.parametrize(
    ("modules", "unused"),
    [
        ("cli.operators.key sync admin.key_methods cluster.held_epochs", ("tempfile", "keyquorum_core.job")),
        ("cli.owners.data sync data.methods data.sealed.opening", ("keyquorum_core.job.options",)),
    ],
    ids=["key list", "data decrypt"],
)
def test_quick_commands_leave_the_late_modules_unloaded(modules, unused):
    """If this fails, write ``from PACKAGE import MODULE``, and use its members only inside functions."""
    script = f"""
import importlib, json, sys
from keyquorum import cli
cli._load_late()
import keyquorum.cli.ui.pipes, keyquorum_runtime.terminal.plain_line
def loaded():
    return [name for name, module in sys.modules.items() if "__builtins__" in vars(module)]
*first, last = (importlib.import_module("keyquorum." + each) for each in {modules.split()})
early = loaded()
last.__all__
print(json.dumps([early, loaded()]))
"""
    early, loaded = json.loads(subprocess.check_output([sys.executable, "-c", script]))
    assert among(early, set(cli._LATE_MODULES) - {"tempfile"}) == []
    never = "ssl", "pickle", "difflib", "lzma", "typer", "google.protobuf.text_format", "keyquorum_core.job.manifest"
    assert among(loaded, (*HEAVY, *never, *unused)) == []
    assert len(loaded) <= MOST_MODULES


def test_a_late_module_is_the_real_one_for_every_thread():
    script = """
import importlib, sys
from concurrent.futures import ThreadPoolExecutor
from keyquorum import cli
cli._load_late()
for name in cli._LATE_MODULES:
    taken = importlib.import_module(name)
    with ThreadPoolExecutor(4) as pool:
        files = set(pool.map(lambda _: getattr(taken, "__file__", None), range(4)))  # a built-in module has none
    real = sys.modules[name]
    assert files == {vars(real).get("__file__")} and not hasattr(taken, "no_such_name"), name
    assert all(getattr(taken, each) is getattr(real, each) for each in vars(real) if not each.startswith("__")), name
    package, _, last = name.rpartition(".")
    assert not package or getattr(sys.modules[package], last) is real, name
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_a_command_ends_only_after_its_threads_handlers_and_output():
    script = """
import atexit, threading, time
from keyquorum import cli

def run():
    atexit.register(print, "handler")
    threading.Thread(target=lambda: (time.sleep(0.1), print("thread"))).start()
    return 0

cli.run = run
cli.main()
"""
    assert subprocess.check_output([sys.executable, "-c", script]) == b"thread\nhandler\n"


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
            words = words[-1:] if each.kind in (int, float) else words
        most += words * (1 + each.many) if "/" not in "".join(each.flags) else []
        least += words if each.default is inspect.Parameter.empty else []
    yield from (least, most, least[1:], [*least, "more"], [*least, "--"], [*most, "--json=1"])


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
    assert {"key list", "seal", "data decrypt", "job status", "secret encrypt"} <= compared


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


@pytest.mark.parametrize("terminal", [False, True])
@pytest.mark.parametrize(
    ("columns", "rows"),
    [(["key", "epoch"], [["demo", "1"], ["a [b] :x:", ""]]), (["only"], []), (["wide"], [["x" * 156]])],
)
def test_a_simple_table_looks_as_by_rich(columns, rows, terminal, monkeypatch, capsys):
    for name in (*tables._RICH_VARIABLES, "COLUMNS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    monkeypatch.setattr(sys.stdout, "fileno", lambda: 1)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((160, 24)))
    tables.by_rich("", columns, rows)
    same = "\x1b[0m\x1b[1m"  # rich ends and begins the bold text at the padding
    assert tables.simple("", columns, rows) == capsys.readouterr().out.replace(same, "")


@pytest.mark.parametrize("cell", ["x" * 157, "宽", "two\nlines"])
def test_other_tables_are_left_to_rich(cell):
    assert tables.simple("", ["column"], [[cell]]) is None


DATACLASSES = """
import copy, dataclasses, inspect, pickle, sys
from keyquorum_runtime.terminal import late_methods
if sys.argv[1] == "late":
    late_methods.install()

@dataclasses.dataclass(frozen=True, slots=True, order=True)
class Base:
    "A base."
    name: str
    secret: bytes = dataclasses.field(default=b"hidden", repr=False, kw_only=True)

@dataclasses.dataclass(frozen=True, slots=True)
class Derived(Base):
    "Has methods of its own."
    more: tuple = dataclasses.field(default_factory=tuple)

class Plain(Base):
    "Inherits them."

@dataclasses.dataclass
class Open:
    "Can be changed."
    items: list

waiting = not inspect.isfunction(vars(Base)["__eq__"])
assert waiting == (sys.argv[1] == "late" and sys.version_info < (3, 13))
cycle = Open([])
cycle.items.append(cycle)
for each in (
    "Plain('a') == Plain('a'), Plain('a') == Base('a'), Derived('a') == Derived('a', (1,)), Base('a') < Base('b')",
    "Derived('a'), Plain('b'), cycle, len({Base('a'), Base('a'), Derived('a')})",
    "dataclasses.replace(Derived('a'), more=(2,)), pickle.loads(pickle.dumps(Derived('a'))), copy.copy(Base('a'))",
    "inspect.signature(Derived), Base.__eq__.__qualname__, inspect.isfunction(vars(Base)['__eq__'])",
    "setattr(Derived('a'), 'name', 'b')", "delattr(Plain('a'), 'name')", "Base()", "hash(cycle)",
):
    try:
        print(eval(each))
    except (dataclasses.FrozenInstanceError, TypeError) as error:
        print(repr(error))
"""


def test_dataclasses_behave_the_same_when_their_methods_are_compiled_late():
    usual, late = (
        subprocess.check_output([sys.executable, "-c", DATACLASSES, way], text=True) for way in ("-", "late")
    )
    assert late == usual
    assert usual.startswith("(True, False, False, True)\n(Derived(name='a', more=()), Plain(name='b'), ")
    assert usual.count("FrozenInstanceError") == 2
