"""Loads YAML strictly: it accepts only the types that JSON also has, and refuses ambiguous values.

YAML 1.1 reads ``0211`` as 137, ``1:30`` as 90 and Norway's ``NO`` as false. In a minimum TCB or a list of countries,
this would weaken a rule silently. Aliases are refused because they can expand to gigabytes, and duplicate keys because
other readers may choose the other value. The distributions that use this module depend on PyYAML.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Any, Final

import yaml

from keyquorum_core.encoding.strict_json import loads
from keyquorum_core.encoding.text_files import decode_text, lookalike_advice
from keyquorum_core.errors import MalformedError, Reason

_MAX_DEPTH: Final = 64
_TAG: Final = "tag:yaml.org,2002:"
_LEADING_ZERO: Final = re.compile(r"[-+]?0_*[0-9][0-9_]*(?:\.[0-9]*)?")


class _Loader(yaml.SafeLoader):
    def __init__(self, text: str, what: str, switches: Collection[str], octal: Collection[str]) -> None:
        super().__init__(text)
        self._what, self._switches, self._octal = what, switches, octal
        self._depth = 0

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node:
        event = self.peek_event()  # type: ignore[no-untyped-call]
        if isinstance(event, yaml.AliasEvent):
            raise _problem("aliases are not allowed", event)
        if event.tag not in (None, f"{_TAG}str"):
            raise _problem("a tag, which JSON does not have", event)
        if self._depth > _MAX_DEPTH:
            raise _problem(f"nested deeper than {_MAX_DEPTH} levels", event)
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        if isinstance(node, yaml.ScalarNode) and node.style is None and event.tag is None:
            self._check(node, index.value if isinstance(index, yaml.ScalarNode) else "")
        return node

    def _check(self, node: yaml.ScalarNode, member: str) -> None:
        text, kind = node.value, node.tag.removeprefix(_TAG)
        shown = text[:130]
        meant, advice = f'the text "{shown}"', "Put text in quotes."
        if _LEADING_ZERO.fullmatch(text):
            if kind == "int" and member in self._octal:
                return
            other = f"the octal number {int(shown.replace('_', ''), 8)}" if kind == "int" else meant
            meant = "the decimal number " + re.sub(r"0[0_]*(?=[0-9])", "", shown, count=1)
            advice = f"Write a number without leading zeros. {advice}"
        elif kind in ("int", "float") and ":" in text:
            other = f"the number {self.construct_object(node) if text == shown else '…'} in base 60"
        elif kind == "bool" and text.lower() not in ("true", "false") and member not in self._switches:
            other = str(self.bool_values[text.lower()]).lower()
            advice = f"{advice} Otherwise write {other}."
        elif kind == "timestamp":
            other = "a date, which JSON does not have"
        else:
            return
        raise MalformedError(
            Reason.MALFORMED,
            f"{self._what}: {shown} in line {node.start_mark.line + 1} can mean {meant} or {other}",
            next_step=advice,
        )

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        out = super().construct_mapping(node, deep)
        seen = set()
        for key, _ in node.value:
            if key.tag != f"{_TAG}str":
                raise _problem(f"the key {key.value[:60]} is not a string; put it in quotes", key)
            if key.value in seen:
                raise _problem(f"duplicate key {key.value[:60]!a}", key)
            seen.add(key.value)
        return out


def _problem(text: str, at: Any) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(problem=text, problem_mark=at.start_mark)


def load_all(
    data: bytes, what: str, *, max_bytes: int, switches: Collection[str] = (), octal: Collection[str] = ()
) -> Iterator[object]:
    """Yields the documents of a YAML or JSON file, except empty ones. Raises :class:`MalformedError`.

    Members with a name in ``switches`` are never text, so ``yes`` and ``off`` have one reading there. Members with a
    name in ``octal`` are file modes, for which a leading zero has one reading.
    """
    if len(data) > max_bytes:
        raise MalformedError(
            Reason.TOO_LARGE, f"{what} is too large", expected=f"at most {max_bytes} bytes", actual=len(data)
        )
    text = decode_text(data, what)
    try:
        # PyYAML misreads some JSON: tabs as indentation, and escapes of characters beyond U+FFFF.
        document = loads(text.encode(), what, max_bytes=2 * max_bytes) if text.lstrip()[:1] in "{[" else None
    except MalformedError:
        document = None
    if document is not None:
        yield document
        return
    try:
        loader = _Loader(text, what, switches, octal)
        while loader.check_data():  # type: ignore[no-untyped-call]
            if (document := loader.get_data()) is not None:
                yield document
    except (yaml.YAMLError, ValueError, OverflowError) as error:
        mark = getattr(error, "problem_mark", None)
        raise MalformedError(
            Reason.MALFORMED,
            f"{what} is not YAML" + (f" in line {mark.line + 1}, column {mark.column + 1}" if mark else ""),
            expected="plain YAML or JSON",
            actual=str(getattr(error, "problem", None) or error)[:200],
            next_step=lookalike_advice(text[mark.index : mark.index + 1]) if mark else "",
        ) from None
