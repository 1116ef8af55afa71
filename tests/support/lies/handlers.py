"""Finds the errors that a client treats specially at one call, so that the liar can send exactly those."""

from __future__ import annotations

import ast
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from itertools import product
from pathlib import Path
from unittest.mock import patch

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_runtime.rpc import errors

Excuse = tuple[type[KeyquorumError], Reason]
PLAIN: Excuse = KeyquorumError, Reason.DIGEST
"""An error that few handlers catch, so it passes most of them."""
INVENTED = "the liar refuses this call"


@contextmanager
def excuses_on_its_way() -> Iterator[list[Excuse]]:
    """After the block, the list has what the handlers name that an invented error has passed in this process."""
    received, found, honest = list[KeyquorumError](), list[Excuse](), errors.from_status

    def from_status(status):
        received.append(error := honest(status))
        return error

    with patch.object(errors, "from_status", from_status):
        yield found
    for error in (each for each in received if each.message.endswith(INVENTED)):
        for frame, line in traceback.walk_tb(error.__traceback__):
            if frame.f_globals["__name__"].startswith(("keyquorum", "tests.")):
                for handler in _handlers(frame.f_code.co_filename, line):
                    found += _excuses(handler, frame.f_globals)


@cache
def _handlers(file: str, line: int) -> list[ast.AST]:
    found = []
    for node in ast.walk(ast.parse(Path(file).read_text())):
        if isinstance(node, ast.Try | ast.With) and node.body[0].lineno <= line <= node.body[-1].end_lineno:
            found += node.handlers if isinstance(node, ast.Try) else node.items
    return found


def _excuses(handler: ast.AST, names: dict[str, object]) -> Iterator[Excuse]:
    caught = _named(getattr(handler, "type", None) or handler, names)
    kinds = [each for each in caught if each in (KeyquorumError, *errors._KINDS.values())]
    # A trial takes INTERNAL for the client's own fault.
    reasons = [each for each in _named(handler, names) if isinstance(each, Reason) and each is not Reason.INTERNAL]
    return product(kinds, [PLAIN[1], *reasons])


def _named(code: ast.AST, names: dict[str, object]) -> Iterator[object]:
    for node in ast.walk(code):
        if isinstance(node, ast.Attribute):
            yield Reason.__members__.get(node.attr)
        elif isinstance(node, ast.Name):
            value = names.get(node.id)
            yield from value if isinstance(value, tuple | frozenset | set) else [value]
