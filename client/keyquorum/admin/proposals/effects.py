"""What a change does to one thing, and how a list of such effects is shown."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass

from keyquorum.data.uses import some_of
from keyquorum_core.errors import printable


@dataclass(frozen=True, slots=True)
class Consequence:
    """The effect of a change on one item.

    ``kind`` is ``key``, ``data``, ``files``, ``grant``, ``service``, ``job``, ``custodian``, or ``unknown`` if the
    cluster could not report what exists. ``effect`` completes a sentence whose subject is the item. ``breaks`` is true
    if the item would become unusable.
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
    """For each effect: a line for each kind of thing that it concerns, and then the effect."""
    groups: dict[tuple[bool, str], list[Consequence]] = {}
    for each in found:
        groups.setdefault((each.breaks, each.effect), []).append(each)
    lines = []
    for (breaks, effect), alike in groups.items():
        for kind in dict.fromkeys(each.kind for each in alike):
            labels = [each.label for each in alike if each.kind == kind]
            lines.append(f"{'! BREAKS' if breaks else '~ affects'} {some_of(labels)}")
        lines.append(f"    {'Each' if len(alike) > 1 else 'It'} {effect}.")
    return [printable(each).replace("\n", " ") for each in lines]
