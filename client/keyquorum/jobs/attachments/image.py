"""Reads an image: an OCI layout, or the output of ``docker save`` or ``podman save``, as a folder or an archive.

Nothing is unpacked here. The configuration and the layers become files of the bundle, as they are stored.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import posixpath
import tarfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, cast

from keyquorum.jobs.attachments.file import FolderFile
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_core.job.attachments import (
    ARCHITECTURES,
    IMAGE_CONFIG,
    MAX_DOCUMENT,
    SOFTWARE,
    ImageConfig,
    foreign_json,
)

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

__all__ = ["Image", "read_image"]

_PART_BYTES = 2 << 30  # a layer can be larger than a file of a bundle
_GZIP, _ZSTD = b"\x1f\x8b", b"\x28\xb5\x2f\xfd"
_MOST_MANIFESTS = 256
_SAVE = "Write one image to a file with `docker save NAME -o image.tar`, and name that file."


@dataclass(frozen=True, slots=True)
class Image:
    """``id`` is the digest of the configuration, which contains the digests of the layers."""

    id: str
    config: ImageConfig
    files: tuple[FolderFile, ...]


def read_image(path: Path, architecture: str) -> Image:
    """``architecture`` chooses among several images. Raises :class:`MalformedError` and :class:`UnavailableError`."""
    if not path.exists():
        raise UnavailableError(
            Reason.NOT_FOUND, "the image is missing", expected=f"a file or folder {path}", next_step=_SAVE
        )
    try:
        store = _Store(path)
        found = dict(_in_layout(store) if "index.json" in store.places else _saved_by_docker(store))
        images = [_image(store, config, layers) for config, layers in found.items()]
    except (OSError, EOFError, ValueError, tarfile.TarError, zlib.error) as error:
        raise _bad("the image cannot be read", "a folder or a tar archive, optionally with gzip", error) from None
    chosen = [image for image in images if len(images) == 1 or image.config.architecture == architecture]
    if len(chosen) != 1:
        kinds = ", ".join(image.config.architecture for image in images)
        raise _bad("the image is not unique", f"one image for {architecture}", kinds or "none")
    if chosen[0].config.architecture not in ARCHITECTURES.values():
        raise _bad("workers cannot run this image", " or ".join(ARCHITECTURES), chosen[0].config.architecture)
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
    """The files of a folder or an archive. ``places`` has each name with its path, offset and size."""

    def __init__(self, path: Path) -> None:
        self._compressed = False
        if path.is_dir():
            files = (each for each in path.rglob("*") if each.is_file())
            self.places = {each.relative_to(path).as_posix(): (each, 0, each.stat().st_size) for each in files}
            return
        with path.open("rb") as file:
            self._compressed = file.read(2) == _GZIP
        with tarfile.open(path, "r:gz" if self._compressed else "r:") as archive:
            members = {posixpath.normpath(member.name): member for member in archive}
        self.places = {name: (path, each.offset_data, each.size) for name, each in members.items() if each.isreg()}
        for name, member in members.items():  # a layer that occurs twice is a link
            target = posixpath.normpath(posixpath.join(posixpath.dirname(name), member.linkname))
            if member.issym() and target in self.places:
                self.places[name] = self.places[target]

    def open(self, name: str, start: int, most: int) -> BinaryIO:
        if name not in self.places:
            raise _bad("a file of the image is missing", ascii(name), "no such file")
        path, offset, size = self.places[name]
        file: io.BufferedIOBase = gzip.GzipFile(path) if self._compressed else path.open("rb")
        file.seek(offset + start)
        return cast(BinaryIO, _Slice(file, min(most, size - start)))

    def read(self, name: str, most: int = MAX_DOCUMENT + 1) -> bytes:
        with self.open(name, 0, most) as file:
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
            layers = tuple(_blob(Fields(each, name)) for each in document.list("layers", max_items=256))
            yield _blob(document.object("config")), layers
            continue
        for entry in (Fields(each, name) for each in document.list("manifests", max_items=_MOST_MANIFESTS)):
            linux = "platform" not in entry or entry.object("platform").text("os") == "linux"
            if linux and (blob := _blob(entry)) in store.places and blob not in names:
                names.append(blob)


def _blob(descriptor: Fields) -> str:
    return "blobs/" + descriptor.text("digest").replace(":", "/")


def _image(store: _Store, config_name: str, layers: tuple[str, ...]) -> Image:
    data = store.read(config_name)
    config = ImageConfig.parse(data)
    if len(layers) != len(config.layers):
        raise _bad("the image's layers do not match its configuration", f"{len(config.layers)} layers", len(layers))
    files = [FolderFile.of(IMAGE_CONFIG, data)]
    for number, layer in enumerate(layers):
        if store.read(layer, 4) == _ZSTD:
            raise _bad("workers cannot unpack a layer of the image", "gzip, or no compression", "zstd")
        size = store.places[layer][2]
        for part, start in enumerate(range(0, size, _PART_BYTES)):
            opener = partial(store.open, layer, start, _PART_BYTES)
            files.append(FolderFile(f"{SOFTWARE}layer-{number:03}.{part:03}", min(_PART_BYTES, size - start), opener))
    return Image("sha256:" + hashlib.sha256(data).hexdigest(), config, tuple(files))
