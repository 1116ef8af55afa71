"""Gets TDX quotes from configfs-tsm or from ``/dev/tdx_guest`` (include/uapi/linux/tdx-guest.h).

The device returns a TDREPORT. Only the CPU that made it can check its MAC. Intel's quoting enclave on the host turns it
into a quote, which others can check. configfs-tsm requests the quote through the hypervisor. Without configfs-tsm, the
worker asks a quote generation service over vsock (:mod:`.quote_service`).

Intel's collateral comes from a file, because the worker has no network access to Intel's services. The machine's
operator must keep it up to date: its parts are signed and valid for 30 days.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, ClassVar, Protocol

from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.tdx.event_log import MAX_EVENT_LOG_BYTES
from keyquorum_core.attestation.tdx.quote import MAX_COLLATERAL_BYTES
from keyquorum_core.attestation.tdx.runtime_log import MAX_AREA_BYTES, joined_log
from keyquorum_core.encoding.setting_fields import SettingsTable, integer, path, read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_gpu_worker.evidence.device import CharacterDevice, Ioctl, iowr, kernel_ioctl
from keyquorum_gpu_worker.evidence.quote_service import QuotingService
from keyquorum_gpu_worker.evidence.source import Binding, read_bounded, unavailable
from keyquorum_gpu_worker.evidence.tsm import TsmReports

_DEVICE = Path("/dev/tdx_guest")
_NEEDS = "Run the worker in a TDX guest with the module tdx-guest loaded, as a user that may open the device."
_HEADER_BYTES = 48
_BODY_BYTES = 584  # TD 1.0, the only body of a version 4 quote


class QuoteMaker(Protocol):
    """Turns a TDREPORT into a quote."""

    def quote(self, td_report: bytes) -> bytes: ...


class TdxDevice:
    """The device ``/dev/tdx_guest`` with its call ``TDX_CMD_GET_REPORT0``. The argument contains 64 bytes of report
    data, and the kernel writes 1024 bytes of TDREPORT after them."""

    GET_REPORT0: ClassVar[int] = iowr(ord("T"), 1, 64 + 1024)
    REPORT_BYTES: ClassVar[int] = 1024

    _REPORT_DATA_AT = 128  # REPORTMACSTRUCT: type 4, reserved 12, CPUSVN 16, two hashes of 48, REPORTDATA 64
    _TEE_TYPE = 0x81

    def __init__(self, path: Path = _DEVICE, ioctl: Ioctl = kernel_ioctl) -> None:
        self._device = CharacterDevice(path, _NEEDS, ioctl)

    @property
    def path(self) -> Path:
        return self._device.path

    @property
    def exists(self) -> bool:
        return self._device.exists

    def read(self, report_data: bytes) -> bytes:
        """Get a TDREPORT that contains the 64 bytes of ``report_data``. Raises :class:`UnavailableError`."""
        argument = bytearray(report_data + bytes(self.REPORT_BYTES))
        with self._device.opened() as exchange:
            try:
                exchange(self.GET_REPORT0, argument)
            except OSError as error:
                raise self._device.failed("returned no TDREPORT", error) from None
        report = bytes(argument[len(report_data) :])
        bound = report[self._REPORT_DATA_AT : self._REPORT_DATA_AT + len(report_data)]
        if report[0] != self._TEE_TYPE or bound != report_data:
            raise unavailable(
                "the kernel returned a wrong TDREPORT",
                expected=f"type {self._TEE_TYPE:#x} with the worker's report data",
                actual=f"type {report[0]:#x} with {'this' if bound == report_data else 'other'} report data",
                next_step="Check that the versions of the kernel and the hypervisor are compatible.",
            )
        return report


class _Section(SettingsTable):
    report_dir: Annotated[Path, path(256)] = TsmReports.DEFAULT_ROOT
    """The kernel's interface for reports."""
    device: Annotated[Path, path(256)] = _DEVICE
    """The device, for kernels without that interface."""
    collateral: Annotated[Path | None, path()] = None
    """The [collateral from Intel](../spec/evidence-tdx.md) as JSON, read again for each job."""
    event_log: Annotated[Path | None, path()] = None
    """The firmware's log: ``/sys/firmware/acpi/tables/data/CCEL``."""
    runtime_log: Annotated[Path | None, path()] = None
    """dstack's or CoCo's events for RTMR3."""
    quoting_port: Annotated[int, integer(1, 0xFFFFFFFE)] = 0
    """The vsock port of the host's quote generation service, for kernels without configfs-tsm."""


class Tdx:
    """The TDX evidence of this guest, from configfs-tsm if the kernel has it, or else from the device and a quoting
    service."""

    type: ClassVar[str] = "tdx"
    section: ClassVar[object] = _Section
    development: ClassVar[bool] = False
    EVENT_LOG: ClassVar[Path] = Path("/sys/firmware/acpi/tables/data/CCEL")

    def __init__(
        self,
        tsm: TsmReports,
        device: TdxDevice,
        collateral: Path | None,
        *,
        quoting: QuoteMaker | None = None,
        event_log: Path | None = None,
        runtime_log: Path | None = None,
    ) -> None:
        self._tsm = tsm
        self._device = device
        self._collateral = collateral
        self._quoting = quoting
        self._event_log = event_log
        self._runtime_log = runtime_log

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], Tdx]:
        """``[tdx]`` of worker.toml."""
        settings = read_table(_Section, section, base)
        if settings.runtime_log is not None and settings.event_log is None:
            raise MalformedError(Reason.MALFORMED, "worker.toml: runtime_log in [tdx] needs event_log")
        return lambda: cls(
            TsmReports("tdx_guest", settings.report_dir),
            TdxDevice(settings.device),
            settings.collateral,
            quoting=QuotingService(settings.quoting_port) if settings.quoting_port else None,
            event_log=settings.event_log,
            runtime_log=settings.runtime_log,
        )

    def collect(self, binding: Binding) -> EvidenceItem:
        collateral = read_collateral(self._collateral)
        quote = cut_quote(self._quote(binding.report_data))
        log = () if self._event_log is None else (self._read_log(self._event_log),)
        return EvidenceItem(self.type, quote, (collateral, *log))

    def _read_log(self, path: Path) -> bytes:
        area = read_bounded(
            path,
            "the TDX event log",
            MAX_AREA_BYTES,
            f"On Linux, root can read it at {Tdx.EVENT_LOG}. If there is no log, remove `event_log` from worker.toml.",
        )
        if self._runtime_log is None:
            return joined_log(area)
        advice = "Check `runtime_log` in worker.toml."
        return joined_log(
            area, read_bounded(self._runtime_log, "the runtime's log", MAX_EVENT_LOG_BYTES, advice, least=0)
        )

    def _quote(self, report_data: bytes) -> bytes:
        if self._tsm.exists:
            return self._tsm.read(report_data).signed
        if not self._device.exists:
            raise unavailable(
                "this machine offers no TDX quotes",
                expected=f"the folder {self._tsm.root} (configfs-tsm), or the device {self._device.path}",
                actual="neither",
                next_step="Run the worker in a TDX guest with the module tdx-guest loaded. configfs-tsm also needs "
                "Linux 6.7 or later and a mounted configfs. On Azure, use [az-tdx-vtpm] in place of [tdx].",
            )
        if self._quoting is None:
            raise unavailable(
                "this machine can make a TDREPORT, but no service is configured that turns it into a quote",
                expected=f"the folder {self._tsm.root} (configfs-tsm), or `quoting_port` in worker.toml",
                actual=f"only the device {self._device.path}",
                next_step="Use Linux 6.7 or later, or set `quoting_port` to the vsock port of the host's quote "
                "generation service.",
            )
        return self._quoting.quote(self._device.read(report_data))


def read_collateral(path: Path | None) -> bytes:
    """Read Intel's collateral as it is now. It is empty without a file. Raises :class:`UnavailableError`."""
    if path is None:
        return b"{}"
    advice = "Download it for this platform from Intel's PCS or a PCCS. Update it regularly: it is valid for 30 days."
    return read_bounded(path, "the TDX collateral", MAX_COLLATERAL_BYTES, advice)


def cut_quote(data: bytes) -> bytes:
    """Cut off the zeros after a quote.

    The quote's length depends on its version, on the size of its body (version 5) and on the size of its signature
    data. Raises :class:`MalformedError` if ``data`` is too short or contains anything except for zeros after the quote.
    An empty quote raises :class:`UnavailableError`.
    """
    if not any(data):  # QEMU's answer without a quote service, which the kernel passes on
        raise unavailable(
            "the host has returned an empty TDX quote",
            expected="a quote from the host's quote generation service",
            actual="no quote",
            next_step="Ask the host's admin to run Intel's quote generation service (qgsd) with a reachable PCCS, and "
            "to name its socket in QEMU's `quote-generation-socket`.",
        )
    version = int.from_bytes(data[:2], "little")
    at = _HEADER_BYTES + _BODY_BYTES
    if version == 5:  # a descriptor: type (u16) and size (u32) of the body
        at = _HEADER_BYTES + 6 + int.from_bytes(data[_HEADER_BYTES + 2 : _HEADER_BYTES + 6], "little")
    end = at + 4 + int.from_bytes(data[at : at + 4], "little")
    if version not in (4, 5) or len(data) < at + 4 or end > len(data) or any(data[end:]):
        raise MalformedError(
            Reason.MALFORMED,
            "the quoting service returned something other than a TDX quote",
            expected="a quote of version 4 or 5, with only zeros after it",
            actual=f"version {version} and {len(data)} bytes",
        )
    return data[:end]


SOURCES = (Tdx,)
