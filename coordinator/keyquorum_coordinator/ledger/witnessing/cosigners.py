"""Chooses the custodians whose cosignatures go into a checkpoint's note. Pure functions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keyquorum_core.ledger.notes import NoteSignature
from keyquorum_core.operators.roster import MAX_COSIGNERS
from keyquorum_core.quorum import Quorum

_IN_STEP_SECONDS = 10  # twice this is less than the least `max_cosignature_age`


def chosen(lines: Mapping[str, Sequence[NoteSignature]], quorum: Quorum) -> list[str]:
    """A quorum that fits into one note. The choice stays the same from round to round if possible.

    Those whose time is furthest off are left out first."""
    off = _out_of_step(lines, quorum)
    kept = ranked = sorted(lines, key=lambda name: (off[name], name))
    for name in reversed(ranked):
        if len(kept) > MAX_COSIGNERS and quorum.is_qualified(rest := [each for each in kept if each != name]):
            kept = rest
    if len(kept) <= MAX_COSIGNERS:
        return kept
    # Under a rule with alternatives, those that were left out can belong to the only quorum that fits.
    for most in sorted(set(off.values())):
        fewest = quorum.fewest_among([name for name in ranked if off[name] <= most])
        if 0 < len(fewest) <= MAX_COSIGNERS:
            return list(fewest)
    return kept


def are_enough(lines: Mapping[str, Sequence[NoteSignature]], quorum: Quorum) -> bool:
    """Whether a round need not wait for more: those whose times agree include a quorum that fits into one note."""
    agreeing = {name: lines[name] for name in in_step(lines, quorum)}
    return quorum.is_qualified(agreeing) and len(chosen(agreeing, quorum)) <= MAX_COSIGNERS


def _out_of_step(lines: Mapping[str, Sequence[NoteSignature]], quorum: Quorum) -> dict[str, int]:
    """By how many seconds each cosignature is too far from the quorum time.

    A liar could choose a time that counts here, but is too late or too early for the other custodians."""
    times = {name: [int.from_bytes(line.signature[:8], "big") for line in lines[name]] for name in lines}
    # Liars could choose a median: they can be a majority without being a quorum.
    middle = quorum.reached({name: min(times[name]) for name in times})
    return {name: max(0, *(abs(each - middle) - _IN_STEP_SECONDS for each in times[name])) for name in times}


def in_step(lines: Mapping[str, Sequence[NoteSignature]], quorum: Quorum) -> list[str]:
    """The custodians whose times agree. If they are a quorum, one of these times is an honest one."""
    return [name for name, seconds in _out_of_step(lines, quorum).items() if not seconds]
