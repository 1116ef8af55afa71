"""Files that the client adds to a job's bundle: packs of small files, secrets, wheels, an image (docs/spec/bundle.md).

They are subjects of the manifest like any other file, so the owner's signature covers their digests.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Final

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.record_fields import (
    Bool,
    Sha256,
    binary,
    check_members,
    integer,
    read_members,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.errors import MalformedError, Reason

PRIVATE: Final = ".keyquorum-manifest"
"""The private part of a manifest. No folder gives a hidden file to its bundle, and this name sorts early."""
PROJECT: Final = ".keyquorum-project/"
"""A project's own packages, as files of the job's folder. The worker adds the next two to PATH and PYTHONPATH."""
PROJECT_COMMANDS: Final = PROJECT + "bin/"
PROJECT_MODULES: Final = PROJECT + "site-packages/"
FOLDER: Final = "~keyquorum/"
PACKS: Final = FOLDER + "packs/"
SECRETS: Final = FOLDER + "secrets"
SOFTWARE: Final = FOLDER + "software/"
"""This folder sorts late, so that a worker that has the software need not download the rest of the bundle."""
IMAGE_CONFIG: Final = SOFTWARE + "config.json"
ZSTD_SUFFIX: Final = ".zst"
"""Ends the names of a zstd layer's parts, so that the manifest shows which workers can unpack the image."""
SHARED: Final = FOLDER + "shared"
"""The only file in the bundle of a job with the option ``folder_of``. It is not a subject."""
SHARED_KIND: Final = "folder"
"""The artifact under which such a job's worker downloads the other job's bundle."""
APART: Final = FOLDER + "apart"
"""In the bundle of a job with the option ``apart``: the keys of its parts. It is not a subject."""
APART_KINDS: Final = ("inputs", "software")
"""The artifacts that can hold files of a job apart from its bundle. The second is for nodes of release 0.5."""
ITEMS: Final = FOLDER + "items"
"""In a bundle whose manifest has the option ``blocks`` or ``sources``: where its software is. It is not a subject."""
NO_DIGEST: Final = bytes(32)
"""Stands for the digest of such an artifact. It needs none: the manifest has the digest of each file in it."""

MAX_FILES: Final = 200_000
MAX_SOFTWARE: Final = 128 << 30
"""The most bytes of an image or of wheels, as they are stored. The folder's own files have the limits of a bundle."""
MAX_SECRET: Final = 64 << 10
MAX_DOCUMENT: Final = 8 << 20
ARCHITECTURES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
"""Maps the names of processor architectures in images to those that Linux uses."""


@dataclass(frozen=True, slots=True)
class Secret:
    """A secret value. The job gets it as a file, and also in its environment if ``variable``."""

    value: Annotated[bytes, binary(MAX_SECRET)] = field(repr=False)
    variable: Bool

    def __post_init__(self) -> None:
        if (
            not 0 < len(self.value) <= MAX_SECRET
            or (self.variable and 0 in self.value)
            or type(self.variable) is not bool
        ):
            raise MalformedError(
                Reason.MALFORMED, "bad secret", expected=f"1…{MAX_SECRET} bytes, and no zero byte in a variable"
            )


def write_secrets(values: Mapping[str, Secret]) -> bytes:
    """The file of secrets. Its digest is public; the salt prevents guessing the values from it."""
    written = {name: write_members(secret) for name, secret in values.items()}
    return jcs.dumps({"salt": secrets.token_hex(32), "secrets": written})


def read_secrets(data: bytes, names: Collection[str]) -> dict[str, Secret]:
    """Reads a file with exactly the secrets ``names``. Raises :class:`MalformedError`."""
    top = canonical(data, "the file of secrets", MAX_DOCUMENT)
    top.hex("salt", 32)
    given = top.object("secrets")
    out = {name: read_members(Secret, given.object(name)) for name in names}
    given.done()
    top.done()
    return out


@dataclass(frozen=True, slots=True)
class SharedBundle:
    """The key, size and digest of another job's encrypted bundle. The key opens nothing else of that job."""

    key: Annotated[bytes, binary(32, 32)] = field(repr=False)
    size: Annotated[int, integer(1)]
    sha256: Sha256

    def __post_init__(self) -> None:
        check_members(self, "shared bundle")

    def encode(self) -> bytes:
        return jcs.dumps(write_members(self))

    @staticmethod
    def parse(data: bytes) -> SharedBundle:
        """Raises :class:`MalformedError`."""
        return read_members(SharedBundle, canonical(data, "the shared bundle", MAX_DOCUMENT))


@dataclass(frozen=True, slots=True)
class StoredPart:
    """The key and the size of an artifact with files that are stored apart. The key opens nothing else."""

    key: Annotated[bytes, binary(32, 32)] = field(repr=False)
    size: Annotated[int, integer(1)]

    def __post_init__(self) -> None:
        check_members(self, "stored part")


def write_parts(parts: Mapping[str, StoredPart]) -> bytes:
    """The file :data:`APART`."""
    return jcs.dumps({kind: write_members(part) for kind, part in parts.items()})


def read_parts(data: bytes, kinds: Collection[str]) -> dict[str, StoredPart]:
    """Reads a file with exactly the parts ``kinds``. Raises :class:`MalformedError`."""
    top = canonical(data, "the list of stored parts", 1024)
    out = {kind: read_members(StoredPart, top.object(kind)) for kind in kinds}
    top.done()
    return out


def foreign_json(data: bytes, what: str) -> object:
    """Parses JSON of container tools. Members that are null are left out. Raises :class:`MalformedError`."""
    if len(data) > MAX_DOCUMENT:
        raise MalformedError(Reason.TOO_LARGE, f"{what} is too large", expected=f"at most {MAX_DOCUMENT} bytes")
    try:
        return json.loads(data, object_pairs_hook=lambda pairs: {k: v for k, v in pairs if v is not None})
    except (ValueError, RecursionError):
        raise MalformedError(Reason.MALFORMED, f"{what} is not JSON") from None


@dataclass(frozen=True, slots=True)
class ImageConfig:
    """The parts of an image's configuration that a job uses (OCI image specification, config.md)."""

    architecture: str
    layers: tuple[str, ...]
    """The digests of the uncompressed layers, lowest first."""
    variables: Mapping[str, str] = field(repr=False)
    command: tuple[str, ...]
    """ENTRYPOINT, then CMD."""
    folder: str
    """WORKDIR, or empty."""

    @staticmethod
    def parse(data: bytes) -> ImageConfig:
        """Raises :class:`MalformedError`."""
        what = "the image's configuration"
        top = Fields(foreign_json(data, what), what)
        top.literal("os", "linux")
        architecture = top.text("architecture")
        run = top.object("config") if "config" in top else Fields({}, what)
        variables = (entry.partition("=") for entry in _texts(run, "Env"))
        return ImageConfig(
            architecture=ARCHITECTURES.get(architecture, architecture),
            layers=top.object("rootfs").texts("diff_ids", min_items=1, max_items=256),
            variables={name: value for name, _, value in variables if name},
            command=(*_texts(run, "Entrypoint"), *_texts(run, "Cmd")),
            folder=run.text("WorkingDir", max_length=4096, allow_empty=True) if "WorkingDir" in run else "",
        )


def _texts(members: Fields, name: str) -> list[str]:
    items = members.list(name, max_items=1024) if name in members else []
    out = [item for item in items if isinstance(item, str)]
    if len(out) < len(items) or sum(map(len, out)) > 256 << 10:
        raise MalformedError(
            Reason.MALFORMED, f"the image has a bad {name}", expected="strings of at most 256 KiB in all"
        )
    return out
