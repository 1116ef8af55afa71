"""No text for people contains unix seconds, the number of a window, or a long duration in seconds.

The test reads the source of all roles. It knows a time by its name, such as ``now`` or ``expires_at``. Wrap such a
value in ``moment``, ``between`` or ``duration`` of :mod:`keyquorum_core.times`. If the text is for a program, end its
line with ``# for programs``.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
ROLES = ("core", "runtime", "client", "custodian", "coordinator", "gpu_worker", "deploy/local", "deploy/kubernetes")
TIME = re.compile(r"_?(now|\w+_at|(\w+_)?until|not_after|not_before|deadline|due|time|timestamp|last_moment|window)")
SECONDS = re.compile(r" (s|seconds)\b")
FOR_PROGRAMS = "# for programs"


def is_time(value: ast.expr, texts: set[str]) -> bool:
    match value:
        case ast.Name(id=name):
            return name not in texts and TIME.fullmatch(name) is not None
        case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return TIME.fullmatch(name) is not None
        case ast.BinOp(left=first, right=second, op=ast.Add() | ast.Sub()) | ast.IfExp(body=first, orelse=second):
            return is_time(first, texts) or is_time(second, texts)
        case ast.Call(func=ast.Name(id="int" | "str" | "repr" | "ascii" | "min" | "max"), args=values):
            return any(is_time(each, texts) for each in values)
    return False


def is_text(value: ast.expr) -> bool:
    if isinstance(value, ast.IfExp):
        return is_text(value.body) or is_text(value.orelse)
    if isinstance(value, ast.Subscript):
        return is_text(value.value)
    if isinstance(value, ast.Call):
        return re.search(r"\b(moment|utc|iso|when|span|duration|between)\(", ast.unparse(value)) is not None
    return isinstance(value, ast.JoinedStr) or (isinstance(value, ast.Constant) and isinstance(value.value, str))


def names_of_texts(scope: ast.AST) -> set[str]:
    """The variables and arguments that hold text, whatever their names say."""
    found = set()
    for node in ast.walk(scope):
        if isinstance(node, ast.Assign) and is_text(node.value):
            found |= {each.id for each in node.targets if isinstance(each, ast.Name)}
        if isinstance(node, ast.arg) and node.annotation and ast.unparse(node.annotation).startswith("str"):
            found.add(node.arg)
    return found


def scopes(node: ast.Module | ast.ClassDef) -> Iterator[ast.stmt]:
    for each in node.body:
        if isinstance(each, ast.ClassDef):
            yield from scopes(each)
        elif getattr(each, "name", "") != "__repr__":
            yield each


def numbers(source: str) -> Iterator[ast.expr]:
    """The values that would appear in a text as a number of seconds."""
    for scope in scopes(ast.parse(source)):
        texts = names_of_texts(scope)
        for node in ast.walk(scope):
            if isinstance(node, ast.keyword) and node.arg in ("expected", "actual") and is_time(node.value, texts):
                yield node.value
            if isinstance(node, ast.JoinedStr):
                yield from in_text(node, texts)


def in_text(text: ast.JoinedStr, texts: set[str]) -> Iterator[ast.expr]:
    for part, following in zip(text.values, [*text.values[1:], None], strict=True):
        if not isinstance(part, ast.FormattedValue):
            continue
        in_seconds = isinstance(following, ast.Constant) and SECONDS.match(str(following.value))
        measured = part.format_spec is not None and re.search(r"\.[1-9]f", ast.unparse(part.format_spec))
        if not measured and (in_seconds or is_time(part.value, texts)):
            yield part.value


def offences(file: Path) -> Iterator[ast.expr]:
    source = file.read_text()
    lines = source.splitlines()
    return (each for each in numbers(source) if not lines[each.lineno - 1].endswith(FOR_PROGRAMS))


def sources() -> list[Path]:
    files = [file for role in ROLES for file in (ROOT / role).glob("keyquorum*/**/*.py")]
    return sorted(file for file in files if file != ROOT / "core/keyquorum_core/times.py")


@pytest.mark.slow
def test_no_message_gives_a_time_as_a_number() -> None:
    files = sources()
    assert len(files) > 500
    found = [f"{file.relative_to(ROOT)}:{each.lineno} {ast.unparse(each)}" for file in files for each in offences(file)]
    assert not found, "use moment(), between() or duration() of keyquorum_core.times:\n" + "\n".join(found)


@pytest.mark.parametrize(
    ("line", "count"),
    [
        ('Error(expected=f"before {roster.expires_at}", actual=now)', 2),
        ('say(f"from {now - SKEW} to {max(now, 1)}")', 2),
        ('say(f"window {answer.window}")', 1),
        ('say(f"for {age} s, at most {LIMIT:g} seconds")', 2),
        ("say(f\"since {found['started_at']}\")", 1),
        ('Error(expected=f"before {moment(roster.expires_at)}", actual=moment(now))', 0),
        ('say(f"verified in {took:.1f} s")', 0),
        ('def f():\n until = moment(end)\n say(f"until {until}")', 0),
    ],
)
def test_the_search_finds_numbers_and_accepts_dates(line: str, count: int) -> None:
    assert len(list(numbers(line))) == count
