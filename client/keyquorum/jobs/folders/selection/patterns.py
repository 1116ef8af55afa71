"""Lists of patterns in the syntax of ``.gitignore``. dulwich translates them, and is imported only if there are any."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from keyquorum_core.errors import MalformedError, Reason

if TYPE_CHECKING:
    from dulwich.ignore import Pattern

_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_WILDCARD: Final = re.compile(r"[*?\[\\]")


class PatternList:
    """The patterns of one file or setting. The last one that matches a path decides."""

    def __init__(self, patterns: Iterable[Pattern], source: str, base: str = "") -> None:
        """``source`` names the list for people. ``base`` begins every path that is tested, and is not matched."""
        self.patterns = tuple(patterns)
        self.source = source
        self.base = base
        for_names = [pattern for pattern in self.patterns if b"/" not in bytes(pattern).rstrip(b"/")]
        for_paths = [pattern for pattern in self.patterns if b"/" in bytes(pattern).rstrip(b"/")]
        self._any_name = _any_of(for_names)
        self._any_path = _any_of(for_paths)

    @staticmethod
    def of_file(content: bytes, source: str, base: str, *, ignore_case: bool) -> PatternList:
        """As in Git, a malformed line matches nothing."""
        from dulwich.ignore import Pattern, read_ignore_patterns
        from dulwich.wildmatch import MalformedPattern

        patterns = []
        for line in read_ignore_patterns(io.BytesIO(content.removeprefix(_BYTE_ORDER_MARK))):
            with suppress(MalformedPattern):
                patterns.append(Pattern(line, ignore_case))
        return PatternList(patterns, source, base)

    @staticmethod
    def of_setting(lines: Sequence[str], name: str) -> PatternList:
        """Raises :class:`MalformedError` for a pattern that can match nothing in the folder."""
        return PatternList((_parse(line, name) for line in lines), f"`{name}`")

    def deciding(self, path: str, *, is_folder: bool) -> Pattern | None:
        """The last pattern that matches the path itself. Patterns that match a folder above it do not count."""
        if not self.patterns:
            return None
        relative = os.fsencode(path[len(self.base) :])
        # Most files match nothing, and two expressions show that much faster than one for each pattern.
        if not (self._any_name.match(relative.rpartition(b"/")[2]) or self._any_path.match(relative)):
            return None
        return next((pattern for pattern in reversed(self.patterns) if pattern.matches(relative, is_folder)), None)


class IncludeList:
    """The setting ``include``. Its patterns start at the folder, so that they reach into no other ignored folder."""

    def __init__(self, lines: Sequence[str]) -> None:
        paths = [line.removeprefix("./").lstrip("/") for line in lines]
        if negated := [path for path in paths if path.startswith("!")]:
            raise _bad_pattern("include", negated[0], "To leave out some of the included files, use `exclude`.")
        self._list = PatternList.of_setting([f"/{path}" for path in paths], "include")
        self._literal = {re.sub(r"\\(.)", r"\1", path) for path in paths if not _has_wildcard(path)}
        self._steps = [[_step(part) for part in path.rstrip("/").split("/")] for path in paths]

    def matches(self, path: str, *, is_folder: bool) -> bool:
        return self._list.deciding(path, is_folder=is_folder) is not None

    def names(self, path: str) -> bool:
        """Whether the list has exactly this file. A wildcard or a folder is no decision about a secret in it."""
        return path in self._literal

    def reaches_into(self, folder: str) -> bool:
        """Whether a pattern can match something below this folder."""
        parts = os.fsencode(folder).split(b"/")
        return any(_leads_below(steps, parts) for steps in self._steps)


def literal_pattern(path: str) -> str:
    """The entry of ``include`` that names exactly this file."""
    return re.sub(r"[*?\[\\!]", r"\\\g<0>", path)


def _has_wildcard(pattern: str) -> bool:
    return _WILDCARD.search(re.sub(r"\\.", "", pattern)) is not None


def _step(part: str) -> Pattern | None:
    """None stands for any number of folders."""
    return None if part == "**" else _parse(f"/{part}", "include")


def _leads_below(steps: Sequence[Pattern | None], parts: Sequence[bytes]) -> bool:
    for step, part in zip(steps, parts, strict=False):
        if step is None:
            return True
        if not step.matches(part, True):
            return False
    return len(steps) > len(parts)


def _parse(line: str, setting: str) -> Pattern:
    from dulwich.ignore import Pattern
    from dulwich.wildmatch import MalformedPattern

    text = re.sub(r"^(!?)\./", r"\1/", line)
    if {"", ".", ".."}.isdisjoint(text.removeprefix("!").removeprefix("/").removesuffix("/").split("/")):
        with suppress(MalformedPattern):
            return Pattern(os.fsencode(text))
    raise _bad_pattern(setting, line, "")


def _bad_pattern(setting: str, line: str, next_step: str) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED,
        f"`{setting}` has a pattern that cannot be used",
        expected='a path or pattern inside the folder, such as "weights/" or "**/*.csv"',
        actual=ascii(line)[:200],
        next_step=next_step,
    )


def _any_of(patterns: Sequence[Pattern]) -> re.Pattern[bytes]:
    """Matches at least what one of the patterns matches."""
    if not patterns:
        return re.compile(rb"(?!)")
    from dulwich.ignore import translate

    bodies = (bytes(pattern).removeprefix(b"!").rstrip(b"/") for pattern in patterns)
    expressions = (translate(body).removeprefix(b"(?ms)") for body in bodies)
    return re.compile(b"|".join(expressions), re.DOTALL | (re.IGNORECASE if patterns[0].ignorecase else 0))
