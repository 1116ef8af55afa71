"""The static files in which a log is served: their names and contents (C2SP tlog-tiles).

A *tile* has 1 to 256 consecutive hashes of one level, 32 bytes each. Tile levels are 8 tree levels apart: a hash on
level L covers 256^L leaves. An *entry bundle* has the 1 to 256 leaves under a tile of level 0. Each leaf comes after
its length (u16, big-endian). A file with less than 256 items is *partial*, and its name includes the number of items,
its *width*.

The paths are ``tile/<L>/<N>[.p/<W>]`` and ``tile/entries/<N>[.p/<W>]``. N is written in groups of three digits, with an
``x`` before each group except the last.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.compact import CompactRange
from keyquorum_core.ledger.merkle import HASH_SIZE, MAX_SIZE, check_hash, leaf_hash

TILE_WIDTH: Final = 256
"""The number of hashes in a full tile."""
MAX_LEVEL: Final = 63
MAX_ENTRY: Final = 65_535
"""The most bytes in a leaf: the limit of its length field."""
MAX_BUNDLE: Final = TILE_WIDTH * (2 + MAX_ENTRY)
"""The most bytes in an entry bundle."""

_MAX_INDEX: Final = MAX_SIZE >> 8
_PATH: Final = re.compile(
    r"tile/(?P<level>entries|0|[1-9][0-9]?)/(?P<index>(?:x[0-9]{3}/){0,6}[0-9]{3})(?:\.p/(?P<width>[1-9][0-9]{0,2}))?",
    re.ASCII,
)


def _bad(message: str, expected: object, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, message, expected=expected, actual=actual)


def _check(index: int, width: int) -> None:
    if not 0 <= index <= _MAX_INDEX:
        raise _bad("bad tile index", f"0…{_MAX_INDEX}", index)
    if not 1 <= width <= TILE_WIDTH:
        raise _bad("bad tile width", f"1…{TILE_WIDTH}", width)


def _suffix(index: int, width: int) -> str:
    groups = f"{index:03d}"
    groups = groups.zfill(-(-len(groups) // 3) * 3)
    path = "/".join(("x" if at + 3 < len(groups) else "") + groups[at : at + 3] for at in range(0, len(groups), 3))
    return path if width == TILE_WIDTH else f"{path}.p/{width}"


@dataclass(frozen=True, slots=True)
class Tile:
    """The name of a tile: ``width`` hashes of one level, beginning at hash 256·``index``.

    Raises :class:`MalformedError` for invalid values.
    """

    level: int
    index: int
    width: int = TILE_WIDTH

    def __post_init__(self) -> None:
        if not 0 <= self.level <= MAX_LEVEL:
            raise _bad("bad tile level", f"0…{MAX_LEVEL}", self.level)
        _check(self.index, self.width)

    @property
    def path(self) -> str:
        return f"tile/{self.level}/{_suffix(self.index, self.width)}"


@dataclass(frozen=True, slots=True)
class EntryBundle:
    """The name of an entry bundle: ``width`` leaves, beginning at leaf 256·``index``.

    Raises :class:`MalformedError` for invalid values.
    """

    index: int
    width: int = TILE_WIDTH

    def __post_init__(self) -> None:
        _check(self.index, self.width)

    @property
    def path(self) -> str:
        return f"tile/entries/{_suffix(self.index, self.width)}"


def parse_path(path: str) -> Tile | EntryBundle:
    """Read the ``path`` of a tile or bundle. Each name has only one valid path. Raises :class:`MalformedError`."""
    match = _PATH.fullmatch(path)
    if not match:
        raise _bad("this is not the path of a tile", "tile/<L>/<N>[.p/<W>]", ascii(path[:80]))
    index = int(match["index"].replace("x", "").replace("/", ""))
    width = int(match["width"] or TILE_WIDTH)
    name = EntryBundle(index, width) if match["level"] == "entries" else Tile(int(match["level"]), index, width)
    if name.path != path:  # it has leading groups of zeros, or ends in ``.p/256``
        raise _bad("this is not the canonical path of a tile", name.path, ascii(path[:80]))
    return name


def tile_width(level: int, index: int, size: int) -> int:
    """The number of hashes in a tile, in a tree of ``size`` leaves. It is 0 if the tile does not exist."""
    return max(0, min(TILE_WIDTH, (size >> (8 * level)) - index * TILE_WIDTH))


def tiles_between(old: int, new: int) -> Iterator[Tile]:
    """The tiles that are new or wider when a tree grows from ``old`` to ``new`` leaves, level by level.

    There is an entry bundle for each tile of level 0. Raises :class:`MalformedError` if ``new`` is smaller than
    ``old``.
    """
    if not 0 <= old <= new <= MAX_SIZE:
        raise _bad("the tree cannot shrink", f"0 ≤ old ≤ new ≤ {MAX_SIZE}", f"{old} and {new}")
    level = 0
    while new >> (8 * level) != old >> (8 * level):
        count = new >> (8 * level)
        for index in range((old >> (8 * level)) // TILE_WIDTH, -(-count // TILE_WIDTH)):
            yield Tile(level, index, tile_width(level, index, new))
        level += 1


def encode_tile(hashes: Sequence[bytes]) -> bytes:
    """Join 1 to 256 hashes to a tile. Raises :class:`MalformedError`."""
    _check(0, len(hashes))
    for value in hashes:
        check_hash(value, "an element of a tile")
    return b"".join(hashes)


def decode_tile(data: bytes, width: int) -> tuple[bytes, ...]:
    """Split a tile into its ``width`` hashes. Raises :class:`MalformedError` if it has another length."""
    _check(0, width)
    if len(data) != width * HASH_SIZE:
        raise _bad("the tile has the wrong size", f"{width * HASH_SIZE} bytes for width {width}", f"{len(data)} bytes")
    return tuple(data[at : at + HASH_SIZE] for at in range(0, len(data), HASH_SIZE))


def hash_tile(hashes: Sequence[bytes]) -> bytes:
    """The hash of a full tile, which is in the tile above. Raises :class:`MalformedError` for a partial tile."""
    if len(hashes) != TILE_WIDTH:
        raise _bad("a partial tile has no hash on the level above", f"{TILE_WIDTH} hashes", len(hashes))
    whole = CompactRange()
    for value in hashes:
        whole.append(value)
    return whole.root()


def encode_bundle(entries: Sequence[bytes]) -> bytes:
    """Join 1 to 256 leaves to an entry bundle.

    Raises :class:`MalformedError`, with ``TOO_LARGE`` for a leaf of more than 65 535 bytes.
    """
    _check(0, len(entries))
    out = bytearray()
    for entry in entries:
        if len(entry) > MAX_ENTRY:
            raise MalformedError(
                Reason.TOO_LARGE,
                "an entry is too large",
                expected=f"at most {MAX_ENTRY} bytes",
                actual=f"{len(entry)} bytes",
            )
        out += len(entry).to_bytes(2, "big")
        out += entry
    return bytes(out)


def decode_bundle(data: bytes, width: int) -> tuple[bytes, ...]:
    """Split a bundle into its ``width`` leaves. Raises :class:`MalformedError` if it is too short or too long."""
    _check(0, width)
    entries = []
    at = 0
    for number in range(width):
        start = at + 2
        at = start + int.from_bytes(data[at:start], "big")
        if start > len(data) or at > len(data):
            raise _bad("the entry bundle is too short", f"{width} entries", f"{number} in {len(data)} bytes")
        entries.append(data[start:at])
    if at != len(data):
        raise _bad(
            "the entry bundle has bytes after the last entry", f"{at} bytes for {width} entries", f"{len(data)} bytes"
        )
    return tuple(entries)


def check_bundle(entries: Sequence[bytes], hashes: Sequence[bytes], first: int) -> None:
    """Check the leaves of a bundle with the hashes of its tile on level 0. ``first`` is the index of the first leaf.

    Raises :class:`MalformedError` if there are more leaves than hashes or fewer. Raises :class:`RefusedError`
    (``LEDGER_PROOF``) if a hash is different. The message names the leaf.
    """
    if len(entries) != len(hashes):
        raise _bad("the bundle and its tile have different widths", len(hashes), len(entries))
    for number, (entry, value) in enumerate(zip(entries, hashes, strict=True)):
        if leaf_hash(entry) != value:
            raise RefusedError(
                Reason.LEDGER_PROOF,
                f"entry {first + number} does not match the hash in its tile",
                expected=value.hex(),
                actual=leaf_hash(entry).hex(),
            )
