"""Reads Kubernetes objects from untrusted input. It checks the types, and errors name the path of the wrong member.

As in all of Kubernetes' API, ``null`` means the same as a missing member.
"""

from __future__ import annotations

from typing import Final, NoReturn

from keyquorum_core.errors import MalformedError, Reason

_MAX_ITEMS: Final = 10_000


class JsonNode:
    """A value and its path. Accessors raise :class:`MalformedError` if the value has another type."""

    __slots__ = ("path", "value")

    def __init__(self, value: object, path: str) -> None:
        self.value = value
        self.path = path

    @property
    def present(self) -> bool:
        return self.value is not None

    def _fail(self, expected: str) -> NoReturn:
        raise MalformedError(
            Reason.MALFORMED, f"bad field {self.path}", expected=expected, actual=_json_type(self.value)
        )

    def members(self) -> dict[str, object]:
        """The object's own dictionary, or an empty one if there is no value."""
        if self.value is None:
            return {}
        if not isinstance(self.value, dict):
            self._fail("object")
        return self.value

    def child(self, name: str) -> JsonNode:
        return JsonNode(self.members().get(name), f"{self.path}.{name}" if self.path else name)

    def at(self, *names: str) -> JsonNode:
        """The node that these members lead to."""
        found = self
        for name in names:
            found = found.child(name)
        return found

    def items(self) -> list[JsonNode]:
        if self.value is None:
            return []
        if not isinstance(self.value, list):
            self._fail("list")
        if len(self.value) > _MAX_ITEMS:
            self._fail(f"list of at most {_MAX_ITEMS} items")
        return [JsonNode(item, f"{self.path}[{index}]") for index, item in enumerate(self.value)]

    def text(self) -> str:
        """The string, or an empty one if there is no value."""
        if self.value is None:
            return ""
        if not isinstance(self.value, str):
            self._fail("string")
        return self.value

    def flag(self) -> bool:
        """The boolean, or false if there is no value."""
        if self.value is None:
            return False
        if not isinstance(self.value, bool):
            self._fail("true or false")
        return self.value

    def texts(self) -> dict[str, str]:
        """The map of strings to strings, such as labels, annotations or selectors."""
        return {name: JsonNode(value, f"{self.path}[{name!r}]").text() for name, value in self.members().items()}


def _json_type(value: object) -> str:
    if isinstance(value, bool):
        return "true or false"
    names = {dict: "object", list: "list", str: "string", int: "number", float: "number"}
    return names.get(type(value), type(value).__name__)
