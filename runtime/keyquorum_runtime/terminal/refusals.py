"""Shows the errors of commands in the same way for every role."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from contextvars import ContextVar
from typing import NoReturn

from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.terminal.advice import NEXT_STEPS
from keyquorum_runtime.terminal.wrapping import echo

VERBOSE: ContextVar[bool] = ContextVar("verbose", default=False)
"""Whether the command line has ``--verbose``."""


@contextlib.contextmanager
def refusals(as_json: bool = False) -> Iterator[None]:
    """Show a :class:`KeyquorumError` from the ``with`` block, and exit with status 1."""
    try:
        yield
    except KeyquorumError as error:
        refuse(error, as_json)


def refuse(error: KeyquorumError, as_json: bool) -> NoReturn:
    """Show an error, and exit with status 1."""
    show_refusal(error, as_json)
    raise SystemExit(1) from None


def show_refusal(error: KeyquorumError, as_json: bool) -> None:
    """Print an error: as text on standard error, or as one JSON object on standard output."""
    if as_json:
        print(json.dumps({"error": error.as_dict()}), flush=True)
    else:
        echo(error.for_people(verbose=VERBOSE.get(), next_step=NEXT_STEPS[error.reason]), err=True)
