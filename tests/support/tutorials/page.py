"""A tutorial as steps.

A ``console`` block has commands, each after ``$`` and followed by its output. A block whose first line is ``# PATH`` is
a file that the reader writes. Comments such as ``<!-- until: ready -->`` directly above a block are instructions for
its last command:

| instruction | meaning |
|---|---|
| ``terminal: NAME`` | the command keeps running there. A later block without a command shows more of its output |
| ``until: REGEX`` | the shown output ends with the line that matches. Otherwise it ends with the command |
| ``answer: REGEX => TEXT`` | the reader types TEXT at this question |
| ``keep: NAME REGEX`` | NAME stands for this part of the output in later commands and files |
| ``repeat: REGEX`` | the reader repeats the command until its output matches this and the page |
| ``varies: REGEX`` | this part of the output is not compared |
| ``omit: REGEX`` | the page shows ``…`` in place of these lines. Here, a dot also matches a line's end |
| ``status: N`` | the exit status, if it is not 0 |
| ``needs: WHAT`` | the whole block is left out if the test does not offer this |
| ``not run: WHY`` | no test runs the block. Every other block must be a file or have commands |
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path

FOLDER = Path(__file__).parents[3] / "docs/tutorials"
_BLOCK = re.compile(r"^((?:<!-- .* -->\n)*)```(\w*)\n((?s:.*?))^```$", re.MULTILINE)
_COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n", re.MULTILINE)
_KNOWN = {"terminal", "until", "answer", "keep", "repeat", "varies", "omit", "status", "needs", "not run"}


@dataclass
class File:
    path: str
    text: str


@dataclass
class Command:
    """``line`` is empty if a terminal's command only prints more. ``span`` is the output's place in the page."""

    line: str
    shown: str
    span: tuple[int, int]
    instructions: list[tuple[str, str]] = field(default_factory=list)

    def all(self, name):
        return [value for each, value in self.instructions if each == name]

    def one(self, name, default=""):
        return next(iter(self.all(name)), default)


def read_steps(text):
    """The files and commands of a page, in order."""
    steps = []
    for block in _BLOCK.finditer(text):
        instructions = re.findall(r"<!-- ([a-z ]+): (.*) -->", block[1])
        names = {name for name, _ in instructions}
        assert len(instructions) == block[1].count("\n"), f"not an instruction: {block[1]}"
        assert names <= _KNOWN, f"unknown instructions: {names - _KNOWN}"
        if "not run" in names:
            continue
        if block[2] != "console":
            path = re.match(r"# (\S+)\n", block[3])
            assert path, f"this block is neither run nor a file, and does not say why:\n{block[0]}"
            steps.append(File(path[1], block[3]))
            continue
        lines = list(_COMMAND.finditer(text, *block.span(3)))
        starts = [(each[1], each.end()) for each in lines] or [("", block.start(3))]
        ends = [*(each.start() for each in lines[1:]), block.end(3)]
        assert lines[0].start() == block.start(3) if lines else "terminal" in names, f"no command:\n{block[0]}"
        for (line, start), end in zip(starts, ends, strict=True):
            steps.append(Command(line, text[start:end], (start, end), [i for i in instructions if i[0] == "needs"]))
        steps[-1].instructions = instructions
    return steps


def with_outputs(text, outputs):
    """The page with these outputs, which are pairs of a command and its text."""
    for command, output in reversed(outputs):
        start, end = command.span
        text = text[:start] + output + text[end:]
    return text
