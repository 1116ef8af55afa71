"""Warns in the last 60 days of a certificate or roster. A warning gives the days left and how to renew it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.times import utc
from keyquorum_runtime.tls.pairs import DAY, dates_of
from keyquorum_runtime.tls.tls_files import TlsFiles

WARNING_DAYS: Final = 60


@dataclass(frozen=True, slots=True)
class Expiry:
    """The expiry of something that must be renewed.

    ``what`` names it in sentences, and ``label`` names it in metrics. ``remedy`` is a sentence with the command that
    renews it. Times are unix seconds.
    """

    label: str
    what: str
    expires_at: int
    remedy: str
    begins_at: int = 0

    def days_left(self, now: int) -> int:
        """The number of whole days until the expiry, which is negative afterwards."""
        return (self.expires_at - now) // DAY

    def due(self, now: int) -> bool:
        """Whether 60 days or fewer remain."""
        return self.expires_at - now <= WARNING_DAYS * DAY

    def says(self, now: int) -> str:
        """The rest of a sentence that begins with ``what``, followed by the remedy."""
        day, left = utc(self.expires_at)[:10], self.days_left(now)
        when = f"expires in {left} day{'' if left == 1 else 's'}, on {day}" if left >= 0 else f"EXPIRED on {day}"
        return f"{when}. {self.remedy}"

    def check(self, now: int) -> None:
        """Raises :class:`RefusedError` (``EXPIRED``, ``NOT_YET_VALID``). The error also names the date of this
        machine, because a wrong clock has the same effect."""
        if self.begins_at <= now < self.expires_at:
            return
        early = now < self.begins_at
        raise RefusedError(
            Reason.NOT_YET_VALID if early else Reason.EXPIRED,
            f"{self.what} {'is not valid yet' if early else 'has expired'}",
            expected=f"a date from {utc(self.begins_at)} to {utc(self.expires_at)} UTC",
            actual=f"{utc(now)} UTC, by this machine's clock",
            next_step="Correct this machine's clock." if early else f"If this machine's clock is right: {self.remedy}",
        )


def expiry_of(certificate: bytes, label: str, what: str, remedy: str) -> Expiry:
    """The :class:`Expiry` of a certificate (PEM). Raises :class:`MalformedError`."""
    begins, ends = dates_of(certificate)
    return Expiry(label, what, ends, remedy, begins)


def own_expiry(files: TlsFiles) -> Expiry:
    """When the caller's certificate ends."""
    remedy = (
        "Ask the coordinator's admin for another: `keyquorum identity request` makes the request, and"
        " `keyquorum-coordinator issue-cert --request` answers it."
    )
    return expiry_of(files.certificate, "caller", f"the TLS certificate {files.path.name} of {files.what}", remedy)


def expiries_of(certificates: Iterable[bytes], label: str, what: str, remedy: str) -> list[Expiry]:
    """As :func:`expiry_of`, for certificates that others wrote into a roster. Unreadable ones are left out."""
    found = []
    for each in certificates:
        with contextlib.suppress(MalformedError):
            found.append(expiry_of(each, label, what, remedy))
    return found


def warnings(each: Iterable[Expiry], now: int) -> list[str]:
    """The warnings that apply now, the most urgent first."""
    return [f"{one.what} {one.says(now)}" for one in sorted(each, key=lambda one: one.expires_at) if one.due(now)]


def expired_peer(roots: Sequence[bytes], what: str, remedy: str, now: int) -> KeyquorumError | None:
    """Why a server cannot be reached although it runs: no trusted certificate of it is valid now. None if one is.

    ``roots`` are the certificates (PEM) that are trusted for this server.
    """
    problem: KeyquorumError | None = None
    for each in sorted(expiries_of(roots, "", what, remedy), key=lambda one: one.expires_at):
        try:
            each.check(now)
        except RefusedError as error:
            problem = error
        else:
            return None
    return problem


class DailyWarnings:
    """Says each warning once a day. ``say`` gets the text."""

    def __init__(self, say: Callable[[str], object]) -> None:
        self._say = say
        self._said: dict[str, int] = {}

    def look(self, each: Iterable[Expiry], now: int) -> None:
        """Call this often, with everything that can end."""
        for one in sorted(each, key=lambda one: one.expires_at):
            if one.due(now) and not 0 <= now - self._said.get(one.label, -DAY) < DAY:
                self._said[one.label] = now
                self._say(f"{one.what} {one.says(now)}")
