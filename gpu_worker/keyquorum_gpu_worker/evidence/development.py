"""The development platform: a simulated SEV-SNP chip in files, for machines without trusted hardware."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, ClassVar

from keyquorum_core.attestation.development import DevelopmentChip
from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.encoding.setting_fields import SettingsTable, path, read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_gpu_worker.evidence.source import Binding, unavailable

_MEASUREMENT_BYTES = 48


class _Section(SettingsTable):
    dir: Annotated[Path, path()]
    """A simulated chip in place of ``[sev-snp]``. It proves nothing."""


class DevelopmentPlatform:
    """Evidence from a simulated chip. It proves nothing. Custodians accept it only if their reference values name its
    root.

    The folder contains ``vek.pem``, ``ask.pem``, ``ark.pem``, ``vek-key.pem`` and ``measurement`` (96 hex digits).
    """

    type: ClassVar[str] = "sev-snp"
    section: ClassVar[object] = _Section
    development: ClassVar[bool] = True

    def __init__(self, chip: DevelopmentChip, measurement: bytes) -> None:
        self._chip = chip
        self._measurement = measurement

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], DevelopmentPlatform]:
        """``[development]`` of worker.toml."""
        settings = read_table(_Section, section, base)
        return lambda: cls.load(settings.dir)

    @classmethod
    def load(cls, directory: Path) -> DevelopmentPlatform:
        """Read the files. Raises :class:`UnavailableError` for a missing file and :class:`MalformedError` for an
        invalid one."""
        files = {}
        for name in ("vek.pem", "ask.pem", "ark.pem", "vek-key.pem", "measurement"):
            try:
                files[name] = (directory / name).read_bytes()
            except OSError as error:
                raise unavailable(
                    "the development platform cannot be used",
                    expected=f"a readable file {directory / name}",
                    actual=error.strerror,
                    next_step="The local cluster can make these files. With real SEV-SNP, use [sev-snp] instead.",
                ) from None
        try:
            measurement = bytes.fromhex(files.pop("measurement").decode("ascii").strip())
        except ValueError:
            measurement = b""
        if len(measurement) != _MEASUREMENT_BYTES:
            raise MalformedError(
                Reason.MALFORMED,
                "the development platform's measurement is malformed",
                expected=f"{2 * _MEASUREMENT_BYTES} hex digits in {directory / 'measurement'}",
            )
        return cls(DevelopmentChip.from_files(files), measurement)

    def collect(self, binding: Binding) -> EvidenceItem:
        report = self._chip.sign_report(binding.report_data, self._measurement)
        return EvidenceItem(self.type, report, self._chip.endorsements)
