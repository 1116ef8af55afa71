"""Export and sanctions lists, which operators publish as signed bulletins.

The body of a bulletin of kind ``export-list`` or ``sanctions-list`` is ``{"entries": [{"kind", "name", "classes"}]}``.
An entry lists a ``region``, a ``provider`` or an ``owner`` by name. If it has ``classes``, it only applies to jobs with
one of these export control classes: ``5A002``, or ``5A*`` for all that begin with ``5A``. Otherwise it applies to every
job. Providers and classes are free text in inventories and jobs, so they are compared without regard to case, spaces
and accents.

Policies do not see the entries. They only see whether one applies (``Listing`` in the schema). So long lists do not
slow down decisions.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum_core.encoding.names import normalise_name
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

EXPORT_LIST: Final = "export-list"
SANCTIONS_LIST: Final = "sanctions-list"
LIST_KINDS: Final[Mapping[str, str]] = {"export": EXPORT_LIST, "sanctions": SANCTIONS_LIST}
"""The kind of bulletin for each list, by the list's name in the context of a request."""

MAX_ENTRIES: Final = 65536
_KINDS: Final = ("owner", "provider", "region")
_NAME: Final = re.compile(r"[\x20-\x7e]{1,128}")
_CLASS: Final = re.compile(r"[A-Za-z0-9. -]{1,64}\*?|\*", re.ASCII)

NO_LISTING: Final[Mapping[str, object]] = {
    "version": 0,
    "owner": False,
    "region": False,
    "provider": False,
    "regions": (),
}
"""The ``Listing`` in a request if no policy reads the list."""


@dataclass(frozen=True, slots=True, order=True)
class ListEntry:
    """One entry of a list. Raises :class:`MalformedError` for invalid values."""

    kind: str
    name: str
    classes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "classes", tuple(sorted(self.classes)))
        if self.kind not in _KINDS:
            raise MalformedError(
                Reason.MALFORMED, "bad kind of list entry", expected=", ".join(_KINDS), actual=ascii(self.kind[:40])
            )
        if not _NAME.fullmatch(self.name):
            raise MalformedError(
                Reason.MALFORMED, "bad name in a list", expected="1…128 printable ASCII", actual=ascii(self.name[:40])
            )
        for each in self.classes:
            if not _CLASS.fullmatch(each):
                raise MalformedError(
                    Reason.MALFORMED,
                    "bad export control class in a list",
                    expected="a class such as 5A002, or 5A* for all that begin with 5A",
                    actual=ascii(each[:40]),
                )

    def applies_to(self, export_control: str) -> bool:
        if not self.classes:
            return True
        if not export_control:
            return False
        asked = _comparable(export_control)
        return any(
            asked.startswith(listed[:-1]) if listed.endswith("*") else asked == listed
            for listed in map(_comparable, self.classes)
        )


def without_accents(text: str) -> str:
    """Lists are ASCII, but a provider's name in the inventory need not be."""
    return "".join(letter for letter in unicodedata.normalize("NFKD", text) if not unicodedata.combining(letter))


def _comparable(text: str) -> str:
    return without_accents(normalise_name(text)).casefold().replace(" ", "")


def _index_key(kind: str, name: str) -> tuple[str, str]:
    return kind, _comparable(name) if kind == "provider" else name


class ControlledList:
    """One version of a list. Raises :class:`MalformedError` for duplicate entries."""

    def __init__(self, version: int, entries: Iterable[ListEntry]) -> None:
        self.version = version
        self.entries = tuple(sorted(entries))
        self._by_name: dict[tuple[str, str], list[ListEntry]] = {}
        for entry in self.entries:
            self._by_name.setdefault(_index_key(entry.kind, entry.name), []).append(entry)
        if len(set(self.entries)) != len(self.entries):
            raise MalformedError(Reason.MALFORMED, "the list has a duplicate entry")

    def lists(self, kind: str, name: str, export_control: str) -> bool:
        """Whether an entry for this name applies to jobs of this export control class."""
        entries = self._by_name.get(_index_key(kind, name), ()) if name else ()
        return any(entry.applies_to(export_control) for entry in entries)

    def listing(
        self, *, owner: str = "", region: str = "", provider: str = "", regions: Iterable[str] = (), export_control: str
    ) -> dict[str, object]:
        """The ``Listing`` of the schema for one request."""
        return {
            "version": self.version,
            "owner": self.lists("owner", owner, export_control),
            "region": self.lists("region", region, export_control),
            "provider": self.lists("provider", provider, export_control),
            "regions": tuple(sorted(each for each in set(regions) if self.lists("region", each, export_control))),
        }

    def body(self) -> dict[str, object]:
        """The bulletin's body."""
        return {
            "entries": [
                {"kind": entry.kind, "name": entry.name, "classes": list(entry.classes)} for entry in self.entries
            ]
        }

    @staticmethod
    def read(body: Mapping[str, object], version: int) -> ControlledList:
        """Read the body of a bulletin. Raises :class:`MalformedError`."""
        fields = Fields(dict(body), "controlled list")
        entries = []
        for item in fields.list("entries", max_items=MAX_ENTRIES):
            entry = Fields(item, "list entry")
            kind, name = entry.text("kind", max_length=16), entry.text("name", max_length=128)
            classes = entry.texts("classes", max_items=256, max_length=65)
            entry.done()
            entries.append(ListEntry(kind, name, classes))
        fields.done()
        return ControlledList(version, entries)


def warnings_of_unread(kinds: Collection[str], read: Collection[str]) -> list[str]:
    """A warning for each list among the bulletins of these ``kinds``, unless the policy ``read``s it by its name."""
    return [
        f"the {name} list STOPS NOTHING, because the policy does not read it. Add `lists: [{name}]` to each"
        " classification that it is for, and sign the policy again"
        for name, kind in LIST_KINDS.items()
        if kind in kinds and name not in read
    ]
