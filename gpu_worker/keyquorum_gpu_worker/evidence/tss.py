"""Opens sessions with the TPM through ``tpm2-pytss`` and converts its errors."""

from __future__ import annotations

import base64
import importlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from keyquorum_core.attestation.tpm2.keys import check_ak
from keyquorum_core.attestation.tpm2.structures import parse_public
from keyquorum_gpu_worker.evidence.source import unavailable

_NV_PIECE = 512  # bytes that every TPM can return at once

DEFAULT_TCTI = "device:/dev/tpmrm0"
"""The kernel's resource manager, which lets several programs use the TPM at the same time."""


class Tss:
    """Access to one TPM. ``tcti`` is its address, as in tpm2-tools (``device:/dev/tpmrm0``, ``swtpm:path=…``).

    ``library`` is the module ``tpm2_pytss``. By default, it is imported when it is needed.
    """

    def __init__(self, tcti: str = DEFAULT_TCTI, library: Any = None) -> None:
        self.tcti = tcti
        self._library = library

    @property
    def library(self) -> Any:
        """The module ``tpm2_pytss``. Raises :class:`UnavailableError` (``EVIDENCE_TYPE``) if it is not installed."""
        if self._library is None:
            os.environ.setdefault(
                "TSS2_LOG", "all+NONE"
            )  # otherwise the library also writes its errors to standard error
            try:
                self._library = importlib.import_module("tpm2_pytss")
            except (ImportError, NotImplementedError) as error:
                raise unavailable(
                    "the software for the TPM is not installed",
                    expected="the Python package tpm2-pytss and the tpm2-tss libraries",
                    actual=str(error)[:120],
                    next_step="Install the system package libtss2-dev (the name can differ), then the extra 'tpm', as"
                    " docs/guides/setup/install.md describes.",
                ) from None
        return self._library

    @contextmanager
    def session(self) -> Iterator[Any]:
        """Open an ``ESAPI`` session. Raises :class:`UnavailableError` (``EVIDENCE_TYPE``) for all errors of the TPM."""
        library = self.library
        try:
            with library.ESAPI(self.tcti) as tpm:
                yield tpm
        except library.TSS2_Exception as error:
            raise unavailable(
                "the TPM returned an error",
                expected=f"a TPM 2.0 at {self.tcti}",
                actual=str(error)[:120],
                next_step="Check that the device exists, that this user may open it (group tss), and that `tcti` in "
                "worker.toml is right.",
            ) from None

    def persistent(self, tpm: Any, handle: int, what: str) -> Any:
        """Open the object at a persistent handle. Raises :class:`UnavailableError` if there is none."""
        try:
            return tpm.tr_from_tpmpublic(handle)
        except self.library.TSS2_Exception as error:
            raise unavailable(
                f"the TPM does not contain {what}",
                expected=f"a key at the persistent handle {handle:#010x}",
                actual=str(error)[:120],
                next_step="Make it with `keyquorum-worker tpm create-ak`, then enrol it.",
            ) from None

    @staticmethod
    def spki(area: bytes) -> str:
        """Convert an attestation key's ``TPM2B_PUBLIC`` to its SubjectPublicKeyInfo in base64. Raises the errors of
        :func:`~keyquorum_core.attestation.tpm2.keys.check_ak`, also for a key that is not an attestation key."""
        return base64.b64encode(check_ak(parse_public(area)).spki).decode("ascii")


def read_nv(tpm: Any, index: int, authority: Any = None) -> bytes:
    """The contents of an NV index, which has less than 64 KiB. By default, the index itself authorises the reading."""
    handle = tpm.tr_from_tpmpublic(index)
    size = int(tpm.nv_read_public(handle)[0].nvPublic.dataSize)
    return b"".join(
        bytes(tpm.nv_read(handle, min(_NV_PIECE, size - at), at, handle if authority is None else authority))
        for at in range(0, size, _NV_PIECE)
    )
