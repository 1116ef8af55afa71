"""Reads attestation reports from Linux's configfs-tsm, which works the same way for all vendors.

It needs Linux 6.7 or later (Documentation/ABI/testing/configfs-tsm-report). For each report, this module creates a
folder below ``root``. It writes ``inblob`` and, if needed, ``privlevel``, and reads ``provider``, ``outblob`` and
``auxblob``. ``generation`` counts the writes and shows whether another process wrote at the same time.
"""

from __future__ import annotations

import errno
import os
import secrets
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from keyquorum_gpu_worker.evidence.source import unavailable

_MAX_BLOB = 256 << 10


@dataclass(frozen=True, slots=True)
class TsmReport:
    """One report. ``signed`` is ``outblob``, which the hardware signed. ``auxiliary`` is ``auxblob`` from the host, or
    empty."""

    signed: bytes
    auxiliary: bytes


class TsmReports:
    """Reads reports below ``root``. ``provider`` is the expected one: ``sev_guest`` or ``tdx_guest``."""

    DEFAULT_ROOT: ClassVar[Path] = Path("/sys/kernel/config/tsm/report")

    def __init__(self, provider: str, root: Path = DEFAULT_ROOT) -> None:
        self.root = root
        self._provider = provider

    @property
    def exists(self) -> bool:
        return os.path.isdir(self.root)  # also false if the systemd unit has closed configfs

    def read(self, report_data: bytes, privilege: int | None = None) -> TsmReport:
        """Read a report that contains the 64 bytes of ``report_data``. Raises :class:`UnavailableError`
        (``EVIDENCE_TYPE``)."""
        if not self.exists:
            raise unavailable(
                "this machine offers no attestation reports",
                expected=f"the folder {self.root} (configfs-tsm)",
                actual="no such folder",
                next_step=f"Run the worker in a guest with Linux 6.7 or later, with the module for {self._provider} "
                "loaded and configfs mounted.",
            )
        entry = self.root / f"keyquorum-{os.getpid()}-{secrets.token_hex(4)}"
        try:
            entry.mkdir()
        except OSError as error:
            if error.errno == errno.ENXIO:  # the folder exists even if no driver has found its hardware
                raise unavailable(
                    "this machine offers no attestation reports",
                    expected=f"provider {self._provider}",
                    actual="no provider",
                    next_step="Use the section for this machine's hardware in worker.toml. "
                    "On Azure, that is [az-snp-vtpm] or [az-tdx-vtpm].",
                ) from None
            raise unavailable(
                "this process may not read attestation reports",
                expected=f"permission to create folders in {self.root}",
                actual=error.strerror,
                next_step="Run the worker as a user with this permission, usually root.",
            ) from None
        try:
            return self._read(entry, report_data, privilege)
        finally:
            with suppress(OSError):
                entry.rmdir()

    def _read(self, entry: Path, report_data: bytes, privilege: int | None) -> TsmReport:
        try:
            provider = (entry / "provider").read_text().strip()
            if provider != self._provider:
                raise unavailable(
                    "this machine has a different kind of attestation",
                    expected=f"provider {self._provider}",
                    actual=f"provider {provider[:40]}",
                    next_step="Use the section for this machine's hardware in worker.toml.",
                )
            before = int((entry / "generation").read_text())
            writes = 1
            if privilege is not None:
                (entry / "privlevel").write_bytes(str(privilege).encode())
                writes += 1
            (entry / "inblob").write_bytes(report_data)
            signed = self._blob(entry / "outblob")
            auxiliary = self._auxiliary(entry)
            after = int((entry / "generation").read_text())
        except (OSError, ValueError) as error:
            raise unavailable(
                "the attestation report could not be read",
                expected=f"inblob, outblob, provider and generation in {self.root}",
                actual=getattr(error, "strerror", None) or error,
                next_step=f"Look for messages of {self._provider} in the kernel's log.",
            ) from None
        if after != before + writes:
            raise unavailable(
                "another process wrote to the report's folder at the same time",
                expected=f"generation {before + writes}",
                actual=after,
                next_step="Try again.",
            )
        return TsmReport(signed, auxiliary)

    @staticmethod
    def _blob(path: Path) -> bytes:
        with path.open("rb") as file:
            data = file.read(_MAX_BLOB + 1)
        if len(data) > _MAX_BLOB:
            raise ValueError(f"{path.name} is larger than {_MAX_BLOB} bytes")
        return data

    def _auxiliary(self, entry: Path) -> bytes:
        try:
            return self._blob(entry / "auxblob")
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENXIO):  # the attribute does not exist, so the host added nothing
                return b""
            raise
