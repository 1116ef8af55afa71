"""Gets TPM 2.0 quotes with an enrolled attestation key, through ``tpm2-pytss`` (the extra ``tpm``).

The quote, the PCR values and the firmware's event log are read one after another. The operating system can change the
PCRs in between. Therefore the worker verifies them together, as a custodian does, and reads them again if they do not
match.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar

from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.formats.tcg_event_log import MAX_EVENT_LOG_BYTES
from keyquorum_core.attestation.tpm2.structures import HASHES, HashAlgorithm, hash_by_name
from keyquorum_core.attestation.tpm2.verify import Tpm2Evidence, qualifying_data, verify_parsed
from keyquorum_core.encoding.setting_fields import LIST, TEXT, SettingsTable, path, read_table, text
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_gpu_worker.evidence.source import Binding, read_bounded
from keyquorum_gpu_worker.evidence.tss import DEFAULT_TCTI, Tss

SHA256 = next(each for each in HASHES if each.name == "sha256")

_ATTEMPTS = 3
_PCRS = 24
_PCRS_A_READ = 8  # the most digests in a TPML_DIGEST, which a TPM returns at once
_HANDLE = re.compile(r"0x81[0-9a-f]{6}", re.ASCII)


def persistent_handle(section: Fields, name: str = "ak_handle") -> int:
    """Read the handle of a key, which is 0x81 and six hex digits. Raises :class:`MalformedError`."""
    handle = section.text(name, max_length=10)
    if not _HANDLE.fullmatch(handle):
        raise _bad(name, "a persistent handle, such as 0x81010100", handle)
    return int(handle, 16)


def _bank(name: str) -> HashAlgorithm:
    bank = hash_by_name(name)
    if bank is None or not bank.strong:
        raise _bad("bank", "sha256, sha384 or sha512", name)
    return bank


def _pcrs(section: Fields, name: str) -> list[int]:
    listed = section.list(name, min_items=1, max_items=_PCRS)
    pcrs = [pcr for pcr in listed if isinstance(pcr, int) and not isinstance(pcr, bool) and 0 <= pcr < _PCRS]
    if len(set(pcrs)) != len(listed):
        raise _bad(name, f"distinct PCRs out of 0 … {_PCRS - 1}", listed)
    return pcrs


class TpmSection(SettingsTable):
    """The settings of every section of worker.toml whose evidence comes from a TPM."""

    event_log: Annotated[Path | None, path()] = None
    """The firmware's log: ``/sys/kernel/security/tpm0/binary_bios_measurements``."""
    tcti: Annotated[str, TEXT] = DEFAULT_TCTI
    """How to reach the TPM."""


class _Section(TpmSection):
    ak_handle: Annotated[int, TEXT.read_by(persistent_handle)]
    """The persistent handle of the attestation key, such as ``"0x81010100"``."""
    pcrs: Annotated[list[int], LIST.read_by(_pcrs)]
    """Exactly the PCRs in the reference values, such as ``[0, 2, 4, 9]``."""
    bank: Annotated[HashAlgorithm, text(16).then(_bank)] = SHA256
    """The PCRs' hash. Default: ``sha256``."""


class Tpm2:
    """The evidence of this machine's TPM."""

    type: ClassVar[str] = "tpm2"
    section: ClassVar[object] = _Section
    development: ClassVar[bool] = False
    EVENT_LOG: ClassVar[Path] = Path("/sys/kernel/security/tpm0/binary_bios_measurements")

    def __init__(
        self,
        tss: Tss,
        ak_handle: int,
        pcrs: Sequence[int],
        *,
        bank: HashAlgorithm = SHA256,
        event_log: Path | None = None,
    ) -> None:
        self.tss = tss
        self.handle = ak_handle
        self._pcrs = tuple(sorted(pcrs))
        self._bank = bank.name
        self._size = bank.size
        self.event_log = event_log

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], Tpm2]:
        """``[tpm2]`` of worker.toml."""
        settings = read_table(_Section, section, base)
        return lambda: cls(
            Tss(settings.tcti), settings.ak_handle, settings.pcrs, bank=settings.bank, event_log=settings.event_log
        )

    def collect(self, binding: Binding) -> EvidenceItem:
        return EvidenceItem(self.type, self.quote(qualifying_data(binding.report_data)).to_bytes(), ())

    def quote(self, asked: bytes) -> Tpm2Evidence:
        """A quote that contains ``asked``, with matching PCR values. Raises the errors of :meth:`collect`."""
        for attempt in range(1, _ATTEMPTS + 1):
            evidence = self._read(asked)
            try:
                verified = verify_parsed(evidence)
            except RefusedError as error:
                if error.reason is not Reason.MEASUREMENT or attempt == _ATTEMPTS:
                    raise
            else:
                if verified.quote.extra_data != asked:
                    raise MalformedError(
                        Reason.MALFORMED,
                        "the TPM's quote does not contain the requested data",
                        expected=asked.hex(),
                        actual=verified.quote.extra_data.hex(),
                    )
                break
        return evidence

    def _read(self, asked: bytes) -> Tpm2Evidence:
        with self.tss.session() as tpm:
            key = self.tss.persistent(tpm, self.handle, "the attestation key")
            area, _, _ = tpm.read_public(key)
            quote, signature = tpm.quote(key, self._selection(self._pcrs), asked)
            pcrs = self._values(tpm)
            log = b"" if self.event_log is None else self.read_log(self.event_log)
        return Tpm2Evidence(
            ak_public=self.tss.spki(area.marshal()),
            quote=bytes(quote),
            signature=signature.marshal(),
            bank=self._bank,
            pcrs=pcrs,
            event_log=log,
            ak_area=area.marshal(),
        )

    @staticmethod
    def read_log(path: Path) -> bytes:
        return read_bounded(
            path,
            "the TPM's event log",
            MAX_EVENT_LOG_BYTES,
            f"On Linux, root can read it at {Tpm2.EVENT_LOG}. If there is no log, remove `event_log` from worker.toml.",
        )

    def _values(self, tpm: Any) -> dict[int, bytes]:
        values: dict[int, bytes] = {}
        for start in range(0, len(self._pcrs), _PCRS_A_READ):
            chosen = self._pcrs[start : start + _PCRS_A_READ]
            _, _, digests = tpm.pcr_read(self._selection(chosen))
            found = [bytes(each) for each in digests]
            if len(found) != len(chosen) or any(len(each) != self._size for each in found):
                raise MalformedError(
                    Reason.MALFORMED,
                    f"the TPM does not have these PCRs in the bank {self._bank}",
                    expected=f"a value of {self._size} bytes for each of {', '.join(map(str, chosen))}",
                    actual=", ".join(f"{len(each)} bytes" for each in found) or "none",
                    next_step="Enable this bank in the firmware's settings, or set another `bank` in worker.toml.",
                )
            values |= zip(chosen, found, strict=True)
        return values

    def _selection(self, pcrs: Sequence[int]) -> str:
        return f"{self._bank}:{','.join(map(str, pcrs))}"


def _bad(member: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(
        Reason.MALFORMED, f"worker.toml: invalid {member} in [tpm2]", expected=expected, actual=actual
    )


SOURCES = (Tpm2,)
