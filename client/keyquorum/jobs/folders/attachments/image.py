"""Reads an image: an OCI layout, or the output of ``docker save`` or ``podman save``, as a folder or an archive.

Nothing is unpacked here. The configuration and the layers become files of the bundle, as they are stored.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import posixpath
import re
import tarfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, NamedTuple, cast

from keyquorum.jobs.folders.attachments.cache import noted
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.gzip_index import GzipIndex
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.job.attachments import (
    ARCHITECTURES,
    IMAGE_CONFIG,
    MAX_DOCUMENT,
    MAX_SOFTWARE,
    SOFTWARE,
    ZSTD_SUFFIX,
    ImageConfig,
    foreign_json,
)

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_PART_BYTES = 2 << 30  # a layer can be larger than a file of a bundle
_NOTED_BYTES = 1 << 20
_GZIP = b"\x1f\x8b"
_ZSTD = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")  # a frame, or a skippable frame (RFC 8878 §3.1)
_ABOUT_AN_IMAGE = frozenset({"io.containerd.manifest.subject", "vnd.docker.reference.digest"})
"""The annotations with which containerd and BuildKit mark provenance, bills of materials and signatures."""
_MOST_MANIFESTS = 256
_SAVE = "Write one image to a file with `docker save NAME -o image.tar`, and name that file."


@dataclass(frozen=True, slots=True)
class Image:
    """``id`` is the digest of the configuration, which contains the digests of the layers."""

    id: str
    architecture: str
    command: tuple[str, ...]
    files: tuple[FolderFile, ...]


class _Outline(NamedTuple):
    """An image without its bytes. ``files`` has each name in the bundle, and its path, offset and size."""

    id: str
    architecture: str
    command: Sequence[str]
    files: Sequence[tuple[str, str, int, int]]


def read_image(path: Path, architecture: str) -> Image:
    """``architecture`` chooses among several images. Raises :class:`MalformedError` and :class:`UnavailableError`."""
    if not os.path.exists(path):
        raise UnavailableError(
            Reason.NOT_FOUND, "the image is missing", expected=f"a file or folder {path}", next_step=_SAVE
        )
    try:
        store = _Store(path)
        if store.index is not None and path.stat().st_size >= _NOTED_BYTES:  # to list it is to decompress all of it
            note = noted(path, f"image 1 {architecture}", lambda: json.dumps(_choose(store, architecture)).encode())
            found = _Outline(*json.loads(note))
        else:
            found = _choose(store, architecture)
    except (OSError, EOFError, ValueError, tarfile.TarError) as error:
        raise _bad("the image cannot be read", "a folder or a tar archive, optionally with gzip", error) from None
    files = (
        FolderFile(name, size, partial(store.open, inner, offset, size), origin=(str(path / inner), offset))
        for name, inner, offset, size in found.files
    )
    return Image(found.id, found.architecture, tuple(found.command), tuple(files))


def _choose(store: _Store, architecture: str) -> _Outline:
    found = dict(_in_layout(store) if "index.json" in store.places else _saved_by_docker(store))
    images = [_image(store, config, layers) for config, layers in found.items()]
    chosen = [image for image in images if len(images) == 1 or image.architecture == architecture]
    if len(chosen) != 1:
        kinds = ", ".join(image.architecture for image in images)
        raise _bad("the image is not unique", f"one image for {architecture}", kinds or "none")
    if chosen[0].architecture not in ARCHITECTURES.values():
        raise _bad("workers cannot run this image", " or ".join(ARCHITECTURES), chosen[0].architecture)
    return chosen[0]


def _bad(message: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, message, expected=expected, actual=str(actual)[:200], next_step=_SAVE)


class _Slice(io.RawIOBase):
    """The next ``size`` bytes of a file. Closing it closes the file."""

    def __init__(self, file: io.BufferedIOBase, size: int) -> None:
        self._file, self._left = file, size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        count = self._file.readinto(memoryview(buffer)[: self._left])
        self._left -= count
        return count

    def close(self) -> None:
        self._file.close()
        super().close()


class _Store:
    """The files of a folder or an archive."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.index: GzipIndex | None = None
        if not path.is_dir():
            with path.open("rb") as file:
                self.index = GzipIndex(path) if file.read(2) == _GZIP else None

    @cached_property
    def places(self) -> dict[str, tuple[str, int, int]]:
        """Each name with its path in the folder, its offset and its size. In an archive, the path is empty."""
        if self._path.is_dir():
            files = {each.relative_to(self._path).as_posix(): each for each in self._path.rglob("*") if each.is_file()}
            return {name: (name, 0, each.stat().st_size) for name, each in files.items()}
        with self._whole("") as whole, tarfile.open(fileobj=whole, mode="r:") as archive:
            members = {posixpath.normpath(member.name): member for member in archive}
        places = {name: ("", each.offset_data, each.size) for name, each in members.items() if each.isreg()}
        for name, member in members.items():  # a layer that occurs twice is a link
            target = posixpath.normpath(posixpath.join(posixpath.dirname(name), member.linkname))
            if member.issym() and target in places:
                places[name] = places[target]
        return places

    def _whole(self, inner: str) -> io.BufferedReader:
        return (self._path / inner).open("rb") if self.index is None else self.index.open()

    def open(self, inner: str, offset: int, size: int) -> BinaryIO:
        file = self._whole(inner)
        file.seek(offset)
        return cast(BinaryIO, _Slice(file, size))

    def read(self, name: str, most: int = MAX_DOCUMENT + 1) -> bytes:
        if name not in self.places:
            raise _bad("a file of the image is missing", ascii(name), "no such file")
        inner, offset, size = self.places[name]
        with self.open(inner, offset, min(most, size)) as file:
            return file.read()


def _saved_by_docker(store: _Store) -> Iterator[tuple[str, tuple[str, ...]]]:
    """The names of each image's configuration and layers."""
    what = "manifest.json"
    for entry in Fields({"images": foreign_json(store.read(what), what)}, what).list("images", max_items=64):
        image = Fields(entry, what)
        yield image.text("Config"), image.texts("Layers", max_items=256)


def _in_layout(store: _Store) -> Iterator[tuple[str, tuple[str, ...]]]:
    """As :func:`_saved_by_docker`. An index can also list attestations, and platforms that were not saved."""
    names = ["index.json"]
    for name in names:
        document = Fields(foreign_json(store.read(name), name), name)
        if "manifests" not in document:
            if "subject" in document:  # it refers to an image, as a signature does (OCI image specification 1.1)
                continue
            layers = tuple(_blob(Fields(each, name)) for each in document.list("layers", max_items=256))
            yield _blob(document.object("config")), layers
            continue
        for entry in (Fields(each, name) for each in document.list("manifests", max_items=_MOST_MANIFESTS)):
            if can_run(entry) and (blob := _blob(entry)) in store.places and blob not in names:
                names.append(blob)


def can_run(entry: Fields) -> bool:
    """Whether an entry of an index may be an image for Linux, and not a statement about one."""
    if "artifactType" in entry and "image.config" not in entry.text("artifactType"):
        return False
    if "annotations" in entry and not _ABOUT_AN_IMAGE.isdisjoint(entry.object("annotations").names()):
        return False
    return "platform" not in entry or entry.object("platform").text("os") == "linux"


def _blob(descriptor: Fields) -> str:
    return "blobs/" + descriptor.text("digest").replace(":", "/")


def _image(store: _Store, config_name: str, layers: tuple[str, ...]) -> _Outline:
    data = store.read(config_name)
    config = ImageConfig.parse(data)
    if len(layers) != len(config.layers):
        raise _bad("the image's layers do not match its configuration", f"{len(config.layers)} layers", len(layers))
    files = [(IMAGE_CONFIG, *store.places[config_name])]
    for number, layer in enumerate(layers):
        suffix = ZSTD_SUFFIX if _ZSTD.match(store.read(layer, 4)) else ""
        inner, offset, size = store.places[layer]
        if size > MAX_SOFTWARE:
            raise _bad("a layer of the image is too large", f"at most {MAX_SOFTWARE >> 30} GiB", f"{size} bytes")
        for part, start in enumerate(range(0, size, _PART_BYTES)):
            name = f"{SOFTWARE}layer-{number:03}.{part:03}{suffix}"
            files.append((name, inner, offset + start, min(_PART_BYTES, size - start)))
    return _Outline("sha256:" + hashlib.sha256(data).hexdigest(), config.architecture, config.command, files)
