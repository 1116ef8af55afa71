"""Builds a JSON Patch (RFC 6902). It applies each change to a copy of the document, too, so that both always agree."""

from __future__ import annotations

import copy
from typing import Any


class Patch:
    """A patch with only ``add`` operations. The original document is not changed."""

    def __init__(self, document: dict[str, Any]) -> None:
        self.document: dict[str, Any] = copy.deepcopy(document)
        self.operations: list[dict[str, Any]] = []

    def set(self, path: tuple[str, ...], value: object) -> None:
        """Sets the member at ``path`` to ``value``. Creates the objects above it if they are missing or null."""
        at: dict[str, Any] = self.document
        for depth, name in enumerate(path[:-1], start=1):
            if at.get(name) is None:
                self._add(at, name, path[:depth], {})
            at = at[name]
        self._add(at, path[-1], path, value)

    def _add(self, parent: dict[str, Any], name: str, path: tuple[str, ...], value: object) -> None:
        parent[name] = copy.deepcopy(value)
        self.operations.append({"op": "add", "path": _pointer(path), "value": copy.deepcopy(value)})


def _pointer(path: tuple[str, ...]) -> str:
    """Formats a JSON Pointer (RFC 6901)."""
    return "".join("/" + name.replace("~", "~0").replace("/", "~1") for name in path)
