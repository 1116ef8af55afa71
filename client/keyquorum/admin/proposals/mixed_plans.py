"""Finds the plans of which one half could permit what neither the old nor the new state permits.

Each document enters the ledger by itself. So a permission in one document can come into force without the restriction
in another (docs/guides/operator/inbox.md, "Restrict first, then permit").
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from keyquorum_core.joining.documents import CUSTODIANS_POLICY, MEMBERS, Document, listed_owners

_NAMES: Final = {
    CUSTODIANS_POLICY: "the policy",
    "reference-values": "the reference values",
    "inventory": "the inventory",
    "issuers": "the issuers",
    MEMBERS: "the owners",
}
"""The slots that say who gets keys."""


def mixed_warning(changes: Iterable[tuple[Document | None, Document]]) -> str:
    """A warning, if one document can restrict and another can permit. Each pair is a document after its predecessor."""
    restricting: list[str] = []
    permitting: list[str] = []
    for before, after in changes:
        if after.slot not in _NAMES:
            continue
        old = set() if before is None else set(_entries(before))
        new = set(_entries(after))
        if old - new:
            restricting.append(_NAMES[after.slot])
        if new - old:
            permitting.append(_NAMES[after.slot])
    if not restricting or not permitting or len({*restricting, *permitting}) == 1:
        return ""
    return (
        "WARNING: this plan both restricts and permits, and the coordinator can withhold the restriction.\n"
        "If a permission is safe only with a restriction, apply the file in two steps:\n"
        f"  1. Only what restricts, in {', '.join(restricting)}. Wait for `It is in force now`.\n"
        f"  2. Then what permits, in {', '.join(permitting)}."
    )


def _entries(document: Document) -> Iterator[object]:
    """What the document permits. A changed entry counts as removed and added, because it can do both."""
    body = document.body
    if document.slot == MEMBERS:
        yield from listed_owners(body)
    elif document.slot == CUSTODIANS_POLICY:
        yield _text({name: value for name, value in body.items() if name != "custodians"})
    else:
        yield from _listed("", body)
        for name, section in body.items():
            if isinstance(section, Mapping):
                yield from _listed(name, section)


def _listed(path: str, section: Mapping[str, object]) -> Iterator[object]:
    """Each root, and each object in a list such as a machine, is an entry. The other values together are one more."""
    settings: dict[str, object] = {}
    for name, value in section.items():
        if isinstance(value, list) and (name.endswith("roots") or all(isinstance(item, Mapping) for item in value)):
            yield from ((path, name, _text(item)) for item in value)
        elif path or not isinstance(value, Mapping):
            settings[name] = value
    if settings:
        yield path, _text(settings)


def _text(value: object) -> str:
    return json.dumps(value, sort_keys=True)
