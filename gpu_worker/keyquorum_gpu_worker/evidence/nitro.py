"""Gets attestation documents from the Nitro Security Module at ``/dev/nsm`` (include/uapi/linux/nsm.h).

One ioctl sends a CBOR request and returns a CBOR response, whose ``document`` is a COSE_Sign1 structure. The module
accepts at most 1024 bytes as ``public_key``. Therefore this member contains a commitment to both public keys instead of
the keys (docs/spec/evidence-nitro.md).
"""

from __future__ import annotations

import ctypes
import struct
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, ClassVar

from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.formats import cbor
from keyquorum_core.attestation.nitro.document import parse_document
from keyquorum_core.encoding.setting_fields import SettingsTable, path, read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_gpu_worker.evidence.device import CharacterDevice, Ioctl, iowr, kernel_ioctl
from keyquorum_gpu_worker.evidence.external import run
from keyquorum_gpu_worker.evidence.source import Binding, unavailable

_DEVICE = Path("/dev/nsm")
_MAX_RESPONSE = 0x3000
_MESSAGE = struct.Struct("<QQQQ")  # struct nsm_raw: address and length of request and response
_WHAT = "the Nitro Security Module's answer"


class _EnclaveSection(SettingsTable):
    device: Annotated[Path, path(256)] = _DEVICE
    """The enclave's security module."""


class Nitro:
    """The evidence of this Nitro enclave."""

    type: ClassVar[str] = "nitro"
    section: ClassVar[object] = _EnclaveSection
    development: ClassVar[bool] = False
    RAW: ClassVar[int] = iowr(0x0A, 0, _MESSAGE.size)

    def __init__(self, path: Path = _DEVICE, ioctl: Ioctl = kernel_ioctl) -> None:
        self._device = CharacterDevice(
            path, "Run the worker inside a Nitro enclave, as root, with the nsm driver.", ioctl
        )

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], Nitro]:
        """``[nitro]`` of worker.toml."""
        settings = read_table(_EnclaveSection, section, base)
        return lambda: cls(settings.device)

    def collect(self, binding: Binding) -> EvidenceItem:
        answer = self._exchange(attestation_request(binding.report_data, binding.challenge))
        found = cbor.loads(answer, _WHAT, max_bytes=_MAX_RESPONSE, max_depth=3, indefinite_maps=True)
        if isinstance(found, dict) and isinstance(found.get("Error"), str):
            raise unavailable(
                "the Nitro Security Module refused the request",
                expected="an attestation document",
                actual=f"error {str(found['Error'])[:60]}",
                next_step="Look up the NSM's error code. The request had 64 bytes of public_key and 32 of nonce.",
            )
        inner = found.get("Attestation") if isinstance(found, dict) else None
        document = inner.get("document") if isinstance(inner, dict) else None
        if not isinstance(document, bytes) or not document:
            raise MalformedError(
                Reason.MALFORMED, f"{_WHAT} contains no document", expected="{Attestation: {document: bytes}}"
            )
        return EvidenceItem(self.type, document, ())

    def _exchange(self, request: bytes) -> bytes:
        asked = ctypes.create_string_buffer(request, len(request))
        answer = ctypes.create_string_buffer(_MAX_RESPONSE)
        message = bytearray(
            _MESSAGE.pack(ctypes.addressof(asked), len(request), ctypes.addressof(answer), _MAX_RESPONSE)
        )
        with self._device.opened() as exchange:
            try:
                exchange(self.RAW, message)
            except OSError as error:
                raise self._device.failed("returned no attestation document", error) from None
        length = _MESSAGE.unpack(message)[3]
        if not 0 < length <= _MAX_RESPONSE:
            raise MalformedError(
                Reason.MALFORMED,
                f"{_WHAT} has an invalid size",
                expected=f"1 … {_MAX_RESPONSE} bytes",
                actual=length,
            )
        return answer.raw[:length]


class _TpmSection(SettingsTable):
    program: Annotated[Path | None, path()] = None
    """AWS's program for attestation. Default: ``nitro-tpm-attest``."""


class NitroTpm:
    """The evidence of this EC2 instance. AWS's program ``nitro-tpm-attest`` gets it with a TPM command of its own."""

    type: ClassVar[str] = "nitro-tpm"
    section: ClassVar[object] = _TpmSection
    development: ClassVar[bool] = False

    def __init__(self, program: str) -> None:
        self._program = program
        self._lock = threading.Lock()  # only one process can open /dev/tpm0

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], NitroTpm]:
        """``[nitro-tpm]`` of worker.toml."""
        settings = read_table(_TpmSection, section, base)
        return lambda: cls(str(settings.program or "nitro-tpm-attest"))

    def collect(self, binding: Binding) -> EvidenceItem:
        command = [self._program]
        with self._lock, tempfile.TemporaryDirectory() as folder:
            for name, value in (("public-key", binding.report_data), ("nonce", binding.challenge)):
                Path(folder, name).write_bytes(value)
                command += [f"--{name}", f"{folder}/{name}"]
            document = run(command, "Install aws-nitro-tpm-tools on an instance with NitroTPM, and run as root.")
        parse_document(document)
        return EvidenceItem(self.type, document, ())


def attestation_request(public_key: bytes, nonce: bytes) -> bytes:
    """Encode ``{"Attestation": {"user_data": null, "nonce": …, "public_key": …}}`` in CBOR, with the members in the
    same order as the NSM's own library."""
    members = _text("user_data") + b"\xf6" + _text("nonce") + _bytes(nonce) + _text("public_key") + _bytes(public_key)
    return b"\xa1" + _text("Attestation") + b"\xa3" + members


def _text(value: str) -> bytes:
    """Encode a text of at most 23 ASCII characters."""
    return bytes([0x60 + len(value)]) + value.encode("ascii")


def _bytes(value: bytes) -> bytes:
    """Encode 24 … 255 bytes."""
    return bytes([0x58, len(value)]) + value


SOURCES = (Nitro, NitroTpm)
