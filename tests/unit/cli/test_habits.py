"""What users expect of any command line: help, global options, durations, prefixes of ids, and wrapped text."""

import re
import shlex
import time
from pathlib import Path

import pytest
import typer
import typer.main

import keyquorum.cli
import keyquorum_coordinator.cli
import keyquorum_custodian.cli
import keyquorum_gpu_worker.cli
from keyquorum.cli.examples import EXAMPLES
from keyquorum.cli.ui import tables
from keyquorum.cli.ui.shorthand import full_id
from keyquorum_core.errors import TECHNICAL, MalformedError, Reason, UnavailableError
from keyquorum_runtime.terminal.advice import NEXT_STEPS
from keyquorum_runtime.terminal.durations import duration, duration_option, expires_option
from keyquorum_runtime.terminal.wrapping import wrapped_to

ROOT = Path(__file__).parents[3]


@pytest.fixture
def run(capsys):
    def run(line):
        status = keyquorum.cli.run(shlex.split(line))
        printed = capsys.readouterr()
        return status, printed.out + printed.err

    return run


@pytest.fixture(scope="module")
def options():
    def walk(command, words):
        yield from ((f"{words} {option.opts[0]}", option) for option in command.params)
        for name, below in getattr(command, "commands", {}).items():
            yield from walk(below, f"{words} {name}")

    apps = (keyquorum.cli.build(), keyquorum_custodian.cli.app, keyquorum_coordinator.cli.app)
    return dict(
        pair
        for number, app in enumerate((*apps, keyquorum_gpu_worker.cli.app))
        for pair in walk(typer.main.get_command(app), str(number))
    )


@pytest.mark.parametrize("words", ["", "job", "job submit"])
def test_help_is_also_a_command(run, words):
    assert run(f"help {words}") == run(f"{words} --help")


@pytest.mark.parametrize("command", EXAMPLES)
def test_the_help_shows_the_examples(run, command):
    shown = " ".join(run(f"{command} --help")[1].replace("\\\n", "").split())
    assert all(f"keyquorum {line}" in shown for line in EXAMPLES[command].values())


@pytest.mark.parametrize("line", ["--json policy controls list", "policy --json controls list --verbose"])
def test_global_options_may_come_before_the_command(run, line):
    assert run(line) == run("policy controls list --json")


def test_a_global_profile_reaches_the_command_that_needs_one(run, tmp_path):
    status, printed = run(f"--profile {tmp_path}/missing.toml key list")
    assert status != 0
    assert "missing.toml" in printed
    assert run(f"--profile {tmp_path}/missing.toml policy controls list")[0] == 0


@pytest.mark.slow
def test_an_option_has_one_long_name(options):
    assert [name for name, option in options.items() if sum(flag.startswith("--") for flag in option.opts) > 1] == []


@pytest.mark.slow
def test_no_option_takes_a_bare_number_of_seconds(options):
    timed = re.compile(r"--(timeout|every|expires|lease|grace|max-age|max-skew|.*seconds)$")
    metavars = {name: option.metavar for name, option in options.items() if timed.search(name)}
    assert len(metavars) > 30
    assert {name: metavar for name, metavar in metavars.items() if metavar not in ("DURATION", "TIME")} == {}


@pytest.mark.parametrize(("text", "seconds"), [("5m", 300), ("90", 90), ("2w", 1209600), ("never", 0)])
def test_durations(text, seconds):
    assert duration(text) == seconds


@pytest.mark.parametrize("text", ["", "-1", "nan", "5 minutes ago", "2h"])
def test_an_option_refuses_a_duration_that_is_wrong_or_too_long(text):
    with pytest.raises(typer.BadParameter):
        duration_option(help="", most=3600).parser(text)


def test_an_expiry_is_a_duration_a_time_or_the_days_of_the_old_flag():
    days = expires_option("roster", 365).parser
    assert (days("30"), days("12h")) == (30, 0.5)
    assert days(str(int(time.time()) + 86400)) == pytest.approx(1, abs=0.01)
    with pytest.raises(typer.BadParameter, match="has passed"):
        days("2020-01-01T00:00:00Z")


def test_only_a_unique_prefix_is_completed():
    ids = ["abcd1" + "x" * 21, "abcd2" + "x" * 21]
    assert full_id("abcd2", lambda: ids) == ids[1]
    assert full_id("wxyz", lambda: ids) == "wxyz"
    with pytest.raises(MalformedError, match="several ids"):
        full_id("abcd", lambda: ids)


def test_a_whole_id_does_not_depend_on_the_coordinators_list():
    assert full_id("a" * 26, lambda: pytest.fail("the list was fetched")) == "a" * 26


def test_every_reason_has_a_next_step_whose_pages_exist():
    assert set(NEXT_STEPS) == set(Reason)
    pages = re.findall(r"docs/[\w/-]+\.md", " ".join(NEXT_STEPS.values()))
    assert pages
    assert [page for page in pages if not (ROOT / page).exists()] == []


def test_internals_are_shown_only_with_verbose():
    error = UnavailableError(Reason.UNAVAILABLE, "the coordinator does not answer", details={TECHNICAL: "errno 111"})
    assert "errno 111" not in error.for_people()
    assert "errno 111" in error.for_people(verbose=True)


def test_text_wraps_at_words_and_keeps_a_digest_whole():
    digest = "0123456789abcdef" * 4
    text = f"The roster sha256:{digest} was signed by two operators, so run `keyquorum roster follow FILE` now."
    rows = wrapped_to(text, 40).splitlines()
    assert " ".join(rows) == text
    assert [row for row in rows if len(row) > 40] == [f"sha256:{digest}"]
    assert any("`keyquorum roster follow FILE`" in row for row in rows)
    assert wrapped_to(text, 0) == text


def test_a_cell_cannot_forge_a_row_of_a_table_that_is_too_wide(capsys):
    tables.on_terminal("", ("", ""), [("state", "failed"), ("error", "x" * 1000 + "\n  state: completed")])
    assert [row for row in capsys.readouterr().out.splitlines() if row.startswith("  state")] == ["  state: failed"]


def test_a_wrapped_command_can_still_be_pasted():
    command = 'keyquorum revoke owner bob --reason "left the firm in March" --operator-key olga.key.json'
    wrapped = wrapped_to(f"  {command}", 40)
    assert max(map(len, wrapped.splitlines())) <= 40
    assert shlex.split(wrapped.replace("\\\n", "")) == shlex.split(command)
