"""The interface of evidence sources, and the functions that they share."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol, Self

from keyquorum_core.attestation.binding import gpu_nonce, report_data
from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.errors import Reason, UnavailableError

_MAX_FILES = 64
_MAX_FILE = 512 << 10


@dataclass(frozen=True, slots=True)
class Binding:
    """The values that a worker's evidence must contain: its public keys, the challenge and the GPU evidence's
    digest."""

    hpke_key: bytes
    """Encoded HPKE public key."""
    signing_key: bytes
    """The public identity, 1984 bytes."""
    challenge: bytes
    """32 bytes."""
    gpu_digest: bytes = b""
    """The digest of the GPU evidence, 32 bytes. It is empty if there are no GPUs."""
    items: tuple[EvidenceItem, ...] = ()
    """For attestation services only: the evidence that their tokens must be about."""

    def with_gpus(self, digest: bytes) -> Self:
        return replace(self, gpu_digest=digest)

    @property
    def report_data(self) -> bytes:
        """The 64 bytes that all evidence except for GPUs must contain."""
        return report_data(self.hpke_key, self.signing_key, self.challenge, self.gpu_digest)

    @property
    def gpu_nonce(self) -> bytes:
        """The 32 bytes that GPU evidence must contain."""
        return gpu_nonce(self.challenge, self.hpke_key)


class EvidenceSource(Protocol):
    """Makes one kind of evidence about this machine."""

    @property
    def type(self) -> str:
        """The item's type in the evidence document."""
        ...

    @property
    def development(self) -> bool:
        """Whether the evidence is simulated and not from real hardware."""
        ...

    def collect(self, binding: Binding) -> EvidenceItem:
        """Make one item. This blocks. Raises :class:`UnavailableError` (``EVIDENCE_TYPE``) if something is missing, and
        :class:`MalformedError` if the hardware's answer is malformed."""
        ...


def unavailable(message: str, *, expected: str, actual: object, next_step: str) -> UnavailableError:
    """The error for a machine that cannot make evidence."""
    return UnavailableError(Reason.EVIDENCE_TYPE, message, expected=expected, actual=actual, next_step=next_step)


def read_bounded(path: Path, what: str, max_bytes: int, next_step: str, *, least: int = 1) -> bytes:
    """Read a file of ``least`` to ``max_bytes`` bytes. Raises :class:`UnavailableError` if it is missing or has
    another size."""
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        raise unavailable(
            f"{what} cannot be read", expected=f"a readable file {path}", actual=error.strerror, next_step=next_step
        ) from None
    if not least <= len(data) <= max_bytes:
        raise unavailable(
            f"{what} has an invalid size",
            expected=f"{least} … {max_bytes} bytes in {path}",
            actual=f"{len(data)} bytes" if len(data) <= max_bytes else "more",
            next_step=next_step,
        )
    return data


def read_folder(folder: Path, what: str, suffixes: frozenset[str], next_step: str) -> tuple[bytes, ...]:
    """Read the files of a folder that have one of the suffixes, in the order of their names. Raises
    :class:`UnavailableError`."""
    try:
        paths = sorted(path for path in folder.iterdir() if path.suffix.lower() in suffixes)
    except OSError as error:
        raise unavailable(
            f"{what} cannot be read", expected=f"a folder {folder}", actual=error.strerror, next_step=next_step
        ) from None
    if len(paths) > _MAX_FILES:
        raise unavailable(
            f"there are too many files for {what}",
            expected=f"at most {_MAX_FILES} in {folder}",
            actual=len(paths),
            next_step=next_step,
        )
    return tuple(read_bounded(path, what, _MAX_FILE, next_step) for path in paths)
