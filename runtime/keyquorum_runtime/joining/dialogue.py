"""The prompts of every ``join`` command, on standard error: the words to compare by telephone, and the wait for
approval."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, printable
from keyquorum_core.joining.fingerprint_phrase import parse_phrase
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.joining.sponsor import sponsor_phrase
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.terminal.wrapping import echo

_POLL_SECONDS: Final = 1.0
_PASSING: Final = (Reason.UNAVAILABLE, Reason.TIMEOUT, Reason.NOT_YET_VALID)
_OF_OPERATOR: Final = (
    "Type the fingerprint phrase that the cluster's operator reads to you. Never take it from the sender of the link:"
)


def say(text: str) -> None:
    echo(printable(text), err=True)


def show_phrase(request: JoinRequest) -> None:
    say(
        f"The fingerprint phrase of {request} in cluster {request.cluster}. Read it out on the telephone:\n\n "
        f" {request.words}\n"
    )


def introduce(member: Member, words: str, installed: bytes = b"") -> None:
    """Sends the request, shows its words, and takes the sponsor's ``words``. Asks for them if they are needed.

    The sponsor's words are typed and never shown, so that they cannot be confirmed without a comparison.
    ``installed`` is the roster that the member uses already.
    """
    member.look()
    show_phrase(member.request)
    while words or member.memory.sponsor is None:
        typed = words or ask_for_phrase(_OF_OPERATOR, "one of the cluster's operators")
        try:
            shown = member.memory.peek(member.look())
            sponsor = shown.find_sponsor(parse_phrase(typed, "the operator"), member.memory.asked_at)
        except KeyquorumError as error:
            if words or not sys.stdin.isatty():
                raise
            say(error.for_people())
        else:
            member.memory.trust(sponsor.request, sponsor.roster)
            if not sponsor.roster and (shown.chain or installed):
                say("This fingerprint phrase covers no roster, so it does not confirm the one in this folder.")
            elif not member.learn(installed).misses_sponsor:
                say(f"This {member.request.role} trusts the roster that {sponsor.request} signs.")
            return


def warn_of_phrase(memory: JoiningStore, words: str) -> None:
    """Says that a server that has joined takes no other words. An error would stop a server that works."""
    sponsor = memory.sponsor
    with suppress(KeyquorumError):
        words = parse_phrase(words, "the operator")
    if words and sponsor and words != sponsor_phrase(sponsor, memory.get("roster").decode()):
        say("WARNING: --words is NOT used after joining. Compare the digest of roster.json with an operator.")


def warn_of_listener(option: str, given: str, kept: str, next_step: str) -> None:
    """Says that a repeated command does not use this option. A given port 0 stands for any port."""
    if given not in (kept, f"{kept.rpartition(':')[0]}:0"):
        say(f"WARNING: {option} is ignored, because this server is set up already. {next_step}.")


def warn_of_listeners(file: Path, config: object, **given: str) -> None:
    """:func:`warn_of_listener` for members of ``config``, which is read from ``file``. Empty ones were not given."""
    for name, address in given.items():
        if address:
            wanted = "" if address == "none" else address
            option = f"--{name.replace('_', '-')}"
            warn_of_listener(option, wanted, getattr(config, name), f'Set `{name} = "{wanted}"` in {file}')


def ask_for_phrase(prompt: str, whose: str) -> str:
    """The words that the user types. Raises ``APPROVAL`` if there is no input."""
    say(prompt)
    typed = sys.stdin.readline()
    if not typed:
        raise RefusedError(
            Reason.APPROVAL,
            f"the fingerprint phrase of {whose} is needed",
            next_step="Run the command again, in a terminal or with --words. Your own phrase stays the same.",
        )
    return typed


def wait_for(missing: Callable[[], str], seconds: float = float("inf")) -> None:
    """Calls ``missing`` until it returns an empty text, or for ``seconds``. Shows each new text.

    An outage does not end the wait."""
    said = ""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        try:
            text = missing()
        except KeyquorumError as error:
            if error.reason not in _PASSING:
                raise
            text = error.message
        if not text:
            return
        if text != said:
            say(f"Waiting: {text}.")
        said = text
        time.sleep(_POLL_SECONDS)


def wait_for_admission(member: Member, install: Callable[[], str]) -> None:
    """Waits until ``install`` lacks nothing. Raises ``APPROVAL`` if an operator refuses the request."""

    @lru_cache(maxsize=1)
    def missing(state: object) -> str:
        text = install()
        for name, reason in member.learn().refusals(member.request.digest).items() if text else ():
            raise RefusedError(
                Reason.APPROVAL, f"{name} refused {member.request}", actual=reason, next_step="Call them."
            )
        return text

    wait_for(lambda: missing((member.look(), member.memory.get("decided"))))
