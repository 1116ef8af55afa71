"""Gets SEV-SNP reports from configfs-tsm or from ``/dev/sev-guest`` (include/uapi/linux/sev-guest.h).

The host can add a table of certificates to the report. They are added to the operator's files, which are read again
for each report.
"""

from __future__ import annotations

import ctypes
import struct
import time
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, ClassVar

from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.sev_snp.report import REPORT_BYTES
from keyquorum_core.attestation.sev_snp.selection import select_endorsements
from keyquorum_core.encoding.setting_fields import SettingsTable, integer, path, read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_gpu_worker.evidence.device import CharacterDevice, Ioctl, iowr, kernel_ioctl
from keyquorum_gpu_worker.evidence.source import Binding, read_folder, unavailable
from keyquorum_gpu_worker.evidence.tsm import TsmReport, TsmReports

_MAX_CERTIFICATE = 64 << 10
_MAX_ENDORSEMENTS = 16
_SUFFIXES = frozenset({".der", ".pem", ".crt", ".cer", ".crl"})
_DEVICE = Path("/dev/sev-guest")
_NEEDS = "Run the worker in a SEV-SNP guest with the module sev-guest loaded, as a user that may open the device."


class SnpDevice:
    """The device ``/dev/sev-guest`` with its calls ``SNP_GET_EXT_REPORT`` and ``SNP_GET_REPORT``.

    Both take a ``struct snp_guest_request_ioctl``. It contains the message version (u8, padded to 8 bytes), the
    addresses of request and response (u64 each) and an error (u64). The low half of the error is from the firmware, the
    high half from the host.
    """

    GET_REPORT: ClassVar[int] = iowr(ord("S"), 0, 32)
    GET_EXT_REPORT: ClassVar[int] = iowr(ord("S"), 2, 32)
    TABLE_BYTES: ClassVar[int] = 0x4000
    """``SEV_FW_BLOB_MAX_SIZE``: the largest certificate table that the kernel accepts."""

    _ARGUMENT = struct.Struct("<B7xQQQ")
    _REQUEST = struct.Struct("<64sI28x")
    _EXTENDED = struct.Struct("<64sI28xQI4x")
    _RESPONSE_BYTES = 4000
    _RESPONSE = struct.Struct("<II24x")  # status, size of the report; the report follows
    _MESSAGE_VERSION = 1
    _TABLE_TOO_SMALL = 1  # SNP_GUEST_VMM_ERR_INVALID_LEN

    def __init__(self, path: Path = _DEVICE, ioctl: Ioctl = kernel_ioctl) -> None:
        self._device = CharacterDevice(path, _NEEDS, ioctl)

    @property
    def path(self) -> Path:
        return self._device.path

    @property
    def exists(self) -> bool:
        return self._device.exists

    def read(self, report_data: bytes, privilege: int | None = None) -> TsmReport:
        """Get a report that contains the 64 bytes of ``report_data``, with the host's certificate table. The table is
        left out if it is too large for the kernel. Raises :class:`UnavailableError`."""
        vmpl = privilege or 0
        table = ctypes.create_string_buffer(self.TABLE_BYTES)
        extended = self._EXTENDED.pack(report_data, vmpl, ctypes.addressof(table), self.TABLE_BYTES)
        report, host_error = self._ask(self.GET_EXT_REPORT, extended)
        if report is not None:
            return TsmReport(report, table.raw if any(table.raw) else b"")
        if host_error != self._TABLE_TOO_SMALL:
            raise self._refused(host_error)
        report, host_error = self._ask(self.GET_REPORT, self._REQUEST.pack(report_data, vmpl))
        if report is None:
            raise self._refused(host_error)
        return TsmReport(report, b"")

    def _ask(self, number: int, request: bytes) -> tuple[bytes | None, int]:
        """Make one call. Returns the report, or None and the host's error. Raises :class:`UnavailableError`."""
        asked = ctypes.create_string_buffer(request, len(request))
        answer = ctypes.create_string_buffer(self._RESPONSE_BYTES)
        argument = bytearray(
            self._ARGUMENT.pack(self._MESSAGE_VERSION, ctypes.addressof(asked), ctypes.addressof(answer), 0)
        )
        with self._device.opened() as exchange:
            try:
                exchange(number, argument)
            except OSError as error:
                host_error = self._ARGUMENT.unpack(argument)[3] >> 32
                if host_error:
                    return None, host_error
                raise self._device.failed("returned no report", error) from None
        status, size = self._RESPONSE.unpack_from(answer.raw)
        if status or size != REPORT_BYTES:
            raise unavailable(
                "the firmware's answer contains no SEV-SNP report",
                expected=f"status 0 and {REPORT_BYTES} bytes",
                actual=f"status {status:#x} and {size} bytes",
                next_step="Status 0x16 means invalid parameters: check `vmpl` in worker.toml.",
            )
        start = self._RESPONSE.size
        return answer.raw[start : start + REPORT_BYTES], 0

    def _refused(self, host_error: int) -> UnavailableError:
        return unavailable(
            "the host refused the guest's request for a report",
            expected="no error from the host",
            actual=f"error {host_error:#x}",
            next_step="Error 2 means that the host was busy. Try again.",
        )


class _Section(SettingsTable):
    endorsements: Annotated[Path | None, path()] = None
    """A folder with the VCEK or VLEK, ASK, ARK and CRL. The host's are added."""
    vmpl: Annotated[int | None, integer(0, 3)] = None
    """If the guest does not run at VMPL 0."""
    report_dir: Annotated[Path, path(256)] = TsmReports.DEFAULT_ROOT
    """The kernel's interface for reports."""
    device: Annotated[Path, path(256)] = _DEVICE
    """The device, for kernels without that interface."""


class SevSnp:
    """The SEV-SNP evidence of this guest, from configfs-tsm if the kernel has it, or else from the device."""

    type: ClassVar[str] = "sev-snp"
    section: ClassVar[object] = _Section
    development: ClassVar[bool] = False

    def __init__(
        self,
        tsm: TsmReports,
        device: SnpDevice,
        *,
        endorsements: Path | None = None,
        vmpl: int | None = None,
    ) -> None:
        self._tsm = tsm
        self._device = device
        self._endorsements = endorsements
        self._vmpl = vmpl

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], SevSnp]:
        """``[sev-snp]`` of worker.toml."""
        settings = read_table(_Section, section, base)
        return lambda: cls(
            TsmReports("sev_guest", settings.report_dir),
            SnpDevice(settings.device),
            endorsements=settings.endorsements,
            vmpl=settings.vmpl,
        )

    def collect(self, binding: Binding) -> EvidenceItem:
        if not self._tsm.exists and not self._device.exists:
            raise unavailable(
                "this machine offers no SEV-SNP reports",
                expected=f"the folder {self._tsm.root} (configfs-tsm), or the device {self._device.path}",
                actual="neither",
                next_step="Run the worker in a SEV-SNP guest with the module sev-guest loaded. configfs-tsm also needs "
                "Linux 6.7 or later and a mounted configfs. On Azure, use [az-snp-vtpm] in place of [sev-snp]. "
                "For tests without trusted hardware, use [development].",
            )
        source = self._tsm if self._tsm.exists else self._device
        report = source.read(binding.report_data, self._vmpl)
        if len(report.signed) != REPORT_BYTES:
            raise unavailable(
                "the kernel returned no SEV-SNP report",
                expected=f"{REPORT_BYTES} bytes",
                actual=f"{len(report.signed)} bytes",
                next_step="Check that the kernel's version supports this platform.",
            )
        from_host = certificate_table(report.auxiliary)
        return EvidenceItem(self.type, report.signed, endorsements_for(report.signed, self._endorsements, from_host))


def endorsements_for(report: bytes, folder: Path | None, from_host: Sequence[bytes]) -> tuple[bytes, ...]:
    """Select the report's endorsements from the operator's folder and the host's. Raises :class:`UnavailableError`."""
    advice = "Check `endorsements` in worker.toml."
    own = () if folder is None else read_folder(folder, "the configured endorsements", _SUFFIXES, advice)
    return select_endorsements(report, (*own, *from_host), int(time.time()))


_TABLE_ENTRY = 24
_CERTIFICATES = tuple(
    uuid.UUID(text)
    for text in (
        "63da758d-e664-4564-adc5-f4b93be8accd",  # VCEK
        "a8074bc2-a25a-483e-aae6-39c045a0b8a1",  # VLEK
        "4ab7b379-bbac-4fe4-a02f-05aef327c782",  # ASK or ASVK
        "c0b406a4-a803-4952-9743-3fb6014cd0ae",  # ARK
        "92f81bc3-5811-4d3d-97ff-d19f88dc67ea",  # CRL
    )
)


def certificate_table(table: bytes) -> tuple[bytes, ...]:
    """Read the certificates from the host's table (SEV-ES GHCB specification 2.03, §4.1.8.1).

    The table starts with entries of GUID (16 bytes), offset and length (u32 each, little-endian). A zero GUID ends
    them, and the certificates follow. Hosts write GUIDs in both byte orders, so both are accepted. Raises
    :class:`MalformedError` for entries that point outside the table.
    """
    known = {order for each in _CERTIFICATES for order in (each.bytes, each.bytes_le)}
    out: list[bytes] = []
    for at in range(0, len(table) - _TABLE_ENTRY + 1, _TABLE_ENTRY):
        guid = table[at : at + 16]
        if not any(guid):
            break
        offset = int.from_bytes(table[at + 16 : at + 20], "little")
        length = int.from_bytes(table[at + 20 : at + 24], "little")
        if offset + length > len(table) or length > _MAX_CERTIFICATE:
            raise MalformedError(
                Reason.MALFORMED,
                "the host's certificate table points outside itself",
                expected=f"at most {len(table)} bytes",
                actual=f"{length} bytes at {offset}",
            )
        if guid in known and length and len(out) < _MAX_ENDORSEMENTS:
            out.append(table[offset : offset + length])
    return tuple(out)


SOURCES = (SevSnp,)
