"""The fencing term that a coordinator sends to custodians with each call (docs/spec/fencing.md)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import astuple, dataclass, field
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.times import moment

TERM_DETAIL: Final = "term"
"""The detail of a custodian's refusal that has the higher term."""
_TERM_KEY: Final = "keyquorum-term"
_RESTORE_KEY: Final = "keyquorum-restore"
_TERM: Final = re.compile(r"([1-9][0-9]{0,14}):([0-9a-f]{16}):([0-9]{1,11}):([A-Za-z0-9._-]{1,253}):([0-9a-f]{32})")


@dataclass(frozen=True, slots=True, order=True)
class FencingTerm:
    """One takeover, by ``host`` at the unix time ``began_at``. The default is the term before any takeover.

    The random ``id`` orders two takeovers that chose the same number. Only coordinators can check ``tag``."""

    number: int = 0
    id: str = ""
    began_at: int = field(default=0, compare=False)
    host: str = field(default="", compare=False)
    tag: str = field(default="", compare=False)

    def encode(self) -> str:
        return ":".join(map(str, astuple(self))) if self.number else "0"

    @staticmethod
    def parse(text: str) -> FencingTerm:
        """Raises :class:`MalformedError`."""
        if text == "0":
            return FencingTerm()
        if (parts := _TERM.fullmatch(text)) is None:
            raise MalformedError(
                Reason.MALFORMED, "bad fencing term", expected="NUMBER:ID:TIME:HOST:TAG", actual=ascii(text[:64])
            )
        return FencingTerm(int(parts[1]), parts[2], int(parts[3]), parts[4], parts[5])

    def refusal(self) -> UnavailableError:
        """The error for a coordinator with a lower term, and for its callers."""
        return UnavailableError(
            Reason.UNAVAILABLE,
            f"this coordinator was replaced: {self.host} took over at {moment(self.began_at)}",
            next_step="Use the coordinator on that host, and stop this one. If that coordinator is gone, this one's"
            " admin runs `keyquorum-coordinator take-over`",
            details={TERM_DETAIL: self.encode()},
        )


@dataclass(frozen=True, slots=True)
class CoordinatorClaim:
    """What a coordinator says about itself. ``term`` is None for release 0.5, which knows no terms.

    ``restore_id`` names the restore that made its databases. It is empty if they were never restored."""

    term: FencingTerm | None
    restore_id: str

    def metadata(self) -> tuple[tuple[str, str], ...]:
        values = {_TERM_KEY: self.term.encode() if self.term else "", _RESTORE_KEY: self.restore_id}
        return tuple((key, value) for key, value in values.items() if value)

    @staticmethod
    def of_call(metadata: Iterable[tuple[str, str]] | None) -> CoordinatorClaim:
        """Raises :class:`MalformedError`."""
        values = {key: value for key, value in metadata or ()}  # noqa: C416 - gRPC's own type iterates like a mapping
        term = FencingTerm.parse(values[_TERM_KEY]) if _TERM_KEY in values else None
        return CoordinatorClaim(term, values.get(_RESTORE_KEY, "")[:64])
