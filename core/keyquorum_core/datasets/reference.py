"""How people refer to one of an owner's data sets: ``NAME``, ``NAME@N`` or a digest (docs/spec/data-store.md)."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final, NamedTuple

from keyquorum_core.encoding.names import KEY_ID
from keyquorum_core.encoding.record_fields import text
from keyquorum_core.errors import MalformedError, Reason

_NUMBER: Final = re.compile(r"[1-9][0-9]{0,8}", re.ASCII)
MAX_VERSION: Final = 999_999_999
REFERENCE: Final = replace(
    text(f"(?:{KEY_ID.pattern})(?:@{_NUMBER.pattern})?"), words="a data set's name, NAME@N, or a digest"
)


class DataReference(NamedTuple):
    """A name or digest. ``version`` is 0 for the newest version of a name."""

    name: str
    version: int = 0

    def __str__(self) -> str:
        return f"{self.name}@{self.version}" if self.version else self.name

    @staticmethod
    def parse(reference: str) -> DataReference:
        """Raises :class:`MalformedError` if something other than a version's number follows ``@``."""
        name, separator, number = reference.partition("@")
        if separator and not _NUMBER.fullmatch(number):
            raise MalformedError(
                Reason.MALFORMED,
                "invalid version of a data set",
                expected="NAME, or NAME@N with a number from 1",
                actual=ascii(reference[:80]),
                next_step="`keyquorum data list` shows the versions.",
            )
        return DataReference(name, int(number or 0))
