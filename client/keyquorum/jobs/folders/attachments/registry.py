"""Reads an image that is pinned by digest in a public registry. A layer is downloaded only when it is opened."""

from __future__ import annotations

import hashlib
import io
import re
from collections.abc import Callable
from functools import partial
from typing import BinaryIO, Final, cast

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.image import Image, can_run
from keyquorum_core.datasets.software import REPOSITORY
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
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
from keyquorum_runtime.web.public_software import open_in_registry

_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
_REFERENCE: Final = re.compile(
    r"(?:(?P<host>(?:localhost|[a-z0-9-]+(?:\.[a-z0-9-]+)+)(?::[0-9]{1,5})?|[a-z0-9-]+:[0-9]{1,5})/)?"
    rf"(?P<repository>{REPOSITORY})(?::[\w.-]{{1,128}})?@(?P<digest>{_DIGEST.pattern})"
)
_LOOPBACK: Final = re.compile(r"(localhost|127\.0\.0\.1)(:[0-9]+)?")
_WHAT: Final = "the image's manifest"


def is_reference(image: str) -> bool:
    """Whether the setting ``image`` names an image in a registry, and not a file."""
    return "@sha256:" in image


def read_public_image(reference: str, architecture: str) -> Image:
    """Raises :class:`MalformedError`, :class:`RefusedError` (``DIGEST``) and :class:`UnavailableError`."""
    if (named := _REFERENCE.fullmatch(reference)) is None:
        expected = "REGISTRY/REPOSITORY@sha256: and 64 hex digits"
        raise MalformedError(Reason.MALFORMED, "bad name of an image", expected=expected, actual=reference[:200])
    host, repository = named["host"] or "docker.io", named["repository"]
    registry = f"{'http' if _LOOPBACK.fullmatch(host) else 'https'}://{host}"
    if host == "docker.io" and "/" not in repository:
        repository = f"library/{repository}"

    def document(kind: str, digest: str) -> bytes:
        data = open_in_registry(registry, repository, kind, digest).whole(MAX_DOCUMENT)
        # The registry could answer with another image. The pinned digest covers all further ones.
        if (actual := f"sha256:{hashlib.sha256(data).hexdigest()}") != digest:
            raise RefusedError(Reason.DIGEST, f"{registry} has sent another image", expected=digest, actual=actual)
        return data

    return image_from(document, (registry, repository, named["digest"]), architecture)


def image_from(document: Callable[[str, str], bytes], place: tuple[str, str, str], architecture: str) -> Image:
    """``place`` is the registry, the repository and the digest. ``document`` gives verified manifests and blobs."""
    registry, repository, pinned = place

    def open_layer(digest: str) -> BinaryIO:
        return cast(BinaryIO, io.BufferedReader(open_in_registry(registry, repository, "blobs", digest)))

    manifest = Fields(foreign_json(document("manifests", pinned), _WHAT), _WHAT)
    if "manifests" in manifest:
        manifest = Fields(foreign_json(document("manifests", _choose(manifest, architecture)), _WHAT), _WHAT)
    image_id = _digest(manifest.object("config"))
    config = ImageConfig.parse(data := document("blobs", image_id))
    layers = [Fields(layer, _WHAT) for layer in manifest.list("layers", max_items=256)]
    if len(layers) != len(config.layers):
        raise MalformedError(Reason.MALFORMED, "the image's layers do not match its configuration")
    if config.architecture not in ARCHITECTURES.values():
        raise MalformedError(Reason.MALFORMED, "workers cannot run this image", actual=config.architecture)
    files = [FolderFile.of(IMAGE_CONFIG, data)]
    for number, layer in enumerate(layers):
        name = f"{SOFTWARE}layer-{number:03}.000{ZSTD_SUFFIX if layer.text('mediaType').endswith('zstd') else ''}"
        digest, size = _digest(layer), layer.integer("size", 1, MAX_SOFTWARE)
        files.append(FolderFile(name, size, partial(open_layer, digest), in_registry=(registry, repository, digest)))
    return Image(image_id, config.architecture, config.command, tuple(files))


def _choose(index: Fields, architecture: str) -> str:
    """The digest of the index's image for this processor."""
    for entry in (Fields(entry, _WHAT) for entry in index.list("manifests", max_items=256)):
        named = entry.object("platform").text("architecture") if "platform" in entry else architecture
        if can_run(entry) and ARCHITECTURES.get(named, named) == architecture:
            return _digest(entry)
    step = "Set `architecture` in job.toml, or choose another image."
    raise MalformedError(Reason.MALFORMED, f"the image is not available for Linux on {architecture}", next_step=step)


def _digest(descriptor: Fields) -> str:
    if not _DIGEST.fullmatch(digest := descriptor.text("digest")):
        raise MalformedError(Reason.MALFORMED, f"{_WHAT} has a digest that is not SHA-256", actual=digest[:80])
    return digest
