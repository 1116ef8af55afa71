"""What a change does to one thing, and how a list of such effects is shown."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass

from keyquorum.data.uses import some_of
from keyquorum_core.errors import printable

__all__ = ["Consequence", "in_lines"]


@dataclass(frozen=True, slots=True)
class Consequence:
    """What a change does to one thing.

    ``kind`` is ``key``, ``data``, ``files``, ``grant``, ``service``, ``job``, or ``unknown`` if the cluster could not
    say what exists. With ``breaks``, the thing could no longer be used.
    """

    kind: str
    id: str
    label: str
    effect: str
    breaks: bool = False

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


def in_lines(found: Iterable[Consequence]) -> list[str]:
    """One line for each effect, and one for the things that it concerns."""
    groups: dict[tuple[bool, str], list[Consequence]] = {}
    for each in found:
        groups.setdefault((each.breaks, each.effect), []).append(each)
    lines = []
    for (breaks, effect), alike in groups.items():
        lines.append(f"{'! BREAKS' if breaks else '~ Affects'} {effect}")
        kinds = dict.fromkeys(each.kind for each in alike if each.kind != "unknown")
        lines += [f"    {some_of([each.label for each in alike if each.kind == kind])}" for kind in kinds]
    return [printable(each).replace("\n", " ") for each in lines]
