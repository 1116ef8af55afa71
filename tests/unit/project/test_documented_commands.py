"""Tests that every command in the documentation exists, and has the options shown there."""

from __future__ import annotations

import re
import shlex
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import typer.main

from keyquorum.cli import build
from keyquorum_coordinator.cli import app as coordinator
from keyquorum_custodian.cli import app as custodian
from keyquorum_gpu_worker.cli import app as worker

ROOT = Path(__file__).parents[3]
_PAGES = [page for page in (ROOT / "docs").rglob("*.md") if page.parent.name not in ("adr", "spec")]
GUIDES = sorted([ROOT / "README.md", *_PAGES])
PROGRAMS: dict[str, Any] = {
    "keyquorum": build(),
    "keyquorum-custodian": custodian,
    "keyquorum-coordinator": coordinator,
    "keyquorum-worker": worker,
}
_PROGRAM = r"keyquorum(?:-custodian|-coordinator|-worker)?"
_SPAN = re.compile(rf"`({_PROGRAM} [^`]+)`")
_LINE = re.compile(rf"^ *(?:[A-Z_]+=\S+ )?((?:\S+/bin/)?{_PROGRAM} .+)$", re.MULTILINE)


@cache
def command_of(program):
    return typer.main.get_command(PROGRAMS[program])


def in_blocks(text: str) -> list[str]:
    blocks = "".join(re.findall(r"```\w*\n(.*?)```", text, re.DOTALL)).replace("\\\n", " ")
    return _LINE.findall(blocks)


def commands(text: str) -> list[str]:
    spans = _SPAN.findall(re.sub(r"```.*?```", "", text, flags=re.DOTALL))
    return [*in_blocks(text), *(" ".join(each.split()) for each in spans)]


def check(line: str) -> None:
    program, *words = shlex.split(line, comments=True)
    here: Any = command_of(program.rpartition("/")[2])
    while words and hasattr(here, "commands"):
        if words[0].startswith("-"):
            break  # an option of the program, or of a group that does something by itself
        name = words.pop(0)
        assert name in here.commands, f"{line}: no command {name!r}"
        here = here.commands[name]
    alone = getattr(here, "invoke_without_command", False)
    assert alone or words or not hasattr(here, "commands"), f"{line}: a group, not a command"
    known = {option for each in here.params for option in each.opts} | {"--help"}
    words = words[: words.index("--")] if "--" in words else words  # the rest is a job's command
    unknown = [word for word in words if word.startswith("--") and word not in known]
    assert not unknown, f"{line}: no option {unknown}"


@pytest.mark.parametrize("guide", GUIDES, ids=lambda path: path.stem)
def test_every_command_in_a_guide_exists(guide: Path) -> None:
    for line in commands(guide.read_text()):
        if line != "keyquorum prepare":  # the name of a group, in a sentence
            check(line)


@pytest.mark.parametrize(
    "line", ["keyquorum revoke moon X", "keyquorum revoke job J --sorry", "keyquorum revoke", "keyquorum job revoke J"]
)
def test_what_does_not_exist_is_noticed(line: str) -> None:
    with pytest.raises(AssertionError):
        check(line)
