"""The files and folders of a data set, and where their bytes are in its plaintext."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from io import RawIOBase
from typing import Any, Final

from keyquorum_core.datasets.listing import read_listing
from keyquorum_core.errors import MalformedError, Reason

_MOST_NODES: Final = 500_000  # each takes some hundred bytes of the worker's memory


@dataclass(slots=True)
class FileNode:
    """A file, or a folder if it has ``children``: their numbers by name. The first node has the number 1."""

    offset: int = 0
    size: int = 0
    executable: bool = False
    children: dict[bytes, int] | None = field(default=None, repr=False)


class _Start(RawIOBase):
    """The plaintext from its start."""

    def __init__(self, read: Callable[[int, int], list[memoryview]]) -> None:
        self._read, self.at = read, 0

    def readinto(self, buffer: Any) -> int:
        data = b"".join(self._read(self.at, len(buffer)))
        buffer[: len(data)] = data
        self.at += len(data)
        return len(data)


def read_tree(layout: str, size: int, read: Callable[[int, int], list[memoryview]]) -> list[FileNode]:
    """The nodes of a plaintext of ``size`` bytes. Raises ``BUNDLE`` for a bad listing, and ``TOO_LARGE``."""
    if layout != "folder":
        return [FileNode(0, size)]
    source, nodes, offset = _Start(read), [FileNode(children={})], 0

    def add(names: dict[bytes, int], name: bytes, node: FileNode) -> int:
        if len(nodes) >= _MOST_NODES:
            message, step = "the data set has too many files to be streamed", "Put small files into archives."
            raise MalformedError(Reason.TOO_LARGE, message, expected=f"at most {_MOST_NODES}", next_step=step)
        nodes.append(node)
        return names.setdefault(name, len(nodes))

    def place(path: str) -> tuple[dict[bytes, int], bytes]:
        *folders, name = path.encode().split(b"/")
        names = nodes[0].children
        for each in folders:
            if names is not None:
                names = nodes[(names.get(each) or add(names, each, FileNode(children={}))) - 1].children
        if names is None:
            raise MalformedError(Reason.BUNDLE, "a name in the sealed folder is both a file and a folder")
        return names, name

    for entry in read_listing(source):
        node = FileNode(offset, entry.size, entry.executable)
        if entry.same_as:
            names, name = place(entry.same_as)
            if name not in names or nodes[names[name] - 1].children is not None:
                raise MalformedError(Reason.BUNDLE, "a link in the sealed folder leads to no file")
            same = nodes[names[name] - 1]
            node = FileNode(same.offset, same.size, same.executable)
        names, name = place(entry.name)
        if add(names, name, node) != len(nodes):
            raise MalformedError(Reason.BUNDLE, "a name in the sealed folder is both a file and a folder")
        offset += entry.size
    if source.at + offset != size:
        raise MalformedError(Reason.BUNDLE, "the sealed folder ends in a file, or has data after its last file")
    for node in nodes:
        node.offset += source.at
    return nodes
