"""Parses the attestation reports of NVIDIA GPUs (DMTF DSP0274, SPDM 1.1, §10.11, and NVIDIA's opaque data).

A report is the signed exchange with the GPU: the 37-byte ``GET_MEASUREMENTS`` request, and the ``MEASUREMENTS``
response. The response ends with a 96-byte ECDSA P-384 signature over everything before it: r ‖ s, big-endian. All other
numbers are little-endian. Only zeros may follow the signature: some drivers report a size that is too large.

===========================  ====================================================================================
request, 37 bytes            ``11 e0``, attributes 01 (signature wanted), operation ff (all blocks), nonce 32, slot
response                     ``11 60``, 0, slot, number of blocks, record length (3 bytes), record, nonce 32,
                             opaque length (2 bytes), opaque data, signature 96
block of the record          index from 1, specification 01 (DMTF), size (2), then value type, value size (2), value
opaque data                  fields; from version 2 on, first ``NVDAOD``, profile (2), major, minor, patch, padding
field of the opaque data     type (2), value type (2, from version 2 on), size (2), value
===========================  ====================================================================================

The parser refuses reports that a GPU would not make, with blocks in the wrong order, repeated fields, or padding that
is not zero. NVIDIA adds fields within a version, so unknown fields are skipped. The parser verifies nothing.
"""

from __future__ import annotations

import base64
import binascii
import re
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from types import MappingProxyType
from typing import NamedTuple

from keyquorum_core.errors import MalformedError, Reason

MAX_REPORT_BYTES = 0x2000
"""The maximum size in the driver's interface (``NVML_CC_GPU_ATTESTATION_REPORT_SIZE``)."""
REQUEST_BYTES = 37
NONCE_BYTES = 32
SIGNATURE_BYTES = 96
DIGEST_BYTES = 48
PDI_BYTES = 8
"""The size of the identifier by which GPUs and switches know each other."""

_REQUEST = struct.Struct("<BBBB32sB")
_RESPONSE = struct.Struct("<BBBBB3s")
_BLOCK = struct.Struct("<BBHBH")
_OPAQUE_MAGIC = b"NVDAOD"
_OPAQUE_HEADER = struct.Struct("<6xHB2xB")  # minor and patch versions are compatible
_GPU_INFO = struct.Struct("<II")  # architecture and implementation, as in the driver's ctrl2080mc.h
_SVN_VALUE_TYPE = 0x87
_SPDM_1_1 = 0x11
_GET_MEASUREMENTS = 0xE0
_MEASUREMENTS = 0x60
_SIGNATURE_WANTED = 1
_ALL_BLOCKS = 0xFF
_DMTF = 1
_HOPPER = 0x180
_VERSIONS_WITHOUT_HEADER = range(2)
_VERSION_WITH_HEADER = 2
_TEXT = re.compile(rb"[A-Za-z0-9._-]{1,64}")
_ON, _OFF = 0xAA, 0x55  # NVIDIA's booleans: one flipped bit cannot change one into the other


class Field(IntEnum):
    """The types of NVIDIA's opaque data fields. Most of them are known but not used."""

    CERT_ISSUER_NAME = 1
    CERT_AUTHORITY_KEY_IDENTIFIER = 2
    DRIVER_VERSION = 3
    GPU_INFO = 4
    SKU = 5
    VBIOS_VERSION = 6
    MANUFACTURER_ID = 7
    TAMPER_DETECTION = 8
    SMC = 9
    VPR = 10
    NVDEC0_STATUS = 11
    MEASUREMENT_COUNTS = 12
    CPR_INFO = 13
    BOARD_ID = 14
    CHIP_SKU = 15
    CHIP_SKU_MOD = 16
    PROJECT = 17
    PROJECT_SKU = 18
    PROJECT_SKU_MOD = 19
    FWID = 20
    PROTECTED_PCIE_STATUS = 21
    SWITCH_PDI = 22
    FLOORSWEPT_PORTS = 23
    POSITION_ID = 24
    LOCK_SWITCH_STATUS = 25
    GPU_PDIS = 26
    GPU_LINK_CONN = 32
    SYS_ENABLE_STATUS = 33
    DATA_VERSION = 34
    CHIP_INFO = 35
    FEATURE_FLAG = 36


_FIELDS = {field.value: field for field in Field}
_REQUIRED = (
    Field.DRIVER_VERSION,
    Field.GPU_INFO,
    Field.VBIOS_VERSION,
    Field.NVDEC0_STATUS,
    Field.BOARD_ID,
    Field.CHIP_SKU,
    Field.PROJECT,
    Field.PROJECT_SKU,
)


class MeasurementBlock(NamedTuple):
    """One measurement: its value, and DMTF's value type, in which bit 7 means a raw value instead of a digest."""

    value_type: int
    value: bytes

    @property
    def is_digest(self) -> bool:
        """Whether the value is a SHA-384 digest. Only digests can be compared with golden values."""
        return not self.value_type & 0x80 and len(self.value) == DIGEST_BYTES


class OpaqueData(NamedTuple):
    """NVIDIA's part of a report (its specification "NVIDIA Opaque Data Format")."""

    has_header: bool
    fields: Mapping[Field, bytes]
    svns: Mapping[int, int]
    """The security version numbers by the types of their fields, known or not. A RIM can set a minimum for each."""


class Exchange(NamedTuple):
    """The parts that the reports of GPUs and switches have in common. :class:`GpuReport` describes them."""

    nonce: bytes
    response_nonce: bytes
    slot: int
    blocks: Mapping[int, MeasurementBlock]
    opaque: OpaqueData
    signed: bytes
    signature: tuple[int, int]


@dataclass(frozen=True, slots=True)
class GpuReport:
    """A parsed attestation report. It is not verified."""

    nonce: bytes
    """The nonce in the request to the GPU, 32 bytes."""
    response_nonce: bytes
    slot: int
    blocks: Mapping[int, MeasurementBlock]
    """The measurements by index, starting with 1."""
    driver_version: str
    vbios_version: str
    """In the form of RIMs: five bytes in upper-case hex, with dots."""
    architecture: int
    """0x180 for Hopper, 0x1a0 and 0x1b0 for Blackwell."""
    project: str
    project_sku: str
    chip_sku: str
    board_id: int
    nvdec0_enabled: bool
    """If the NVDEC0 engine is disabled, measurement 35 (of its firmware) has no meaning."""
    fwid: bytes
    """The digest of the signing key's firmware. Empty in reports of early drivers."""
    protected_pcie: bool | None
    """``None`` if the report does not contain it."""
    feature_flag: int | None
    """0 and 1 mean confidential computing, with one GPU and with several. 2 means protected PCIe. ``None`` if the
    report does not contain it."""
    data_version: int
    chip_info: str
    """The chip's name for the driver's RIM. Empty in reports of Hopper and of early drivers."""
    switches: frozenset[str]
    """The PDIs of the switches at the ends of the GPU's links, in hex."""
    svns: Mapping[int, int]
    """As in :class:`OpaqueData`."""
    signed: bytes
    signature: tuple[int, int]
    """r and s."""

    @property
    def driver_rim_id(self) -> str:
        """The name of the driver's manifest in NVIDIA's RIM service."""
        if self.architecture == _HOPPER:
            return f"NV_GPU_DRIVER_GH100_{self.driver_version}"
        return f"NV_GPU_CC_DRIVER_{self.chip_info or 'GB100'}_{self.driver_version}"

    @property
    def vbios_rim_id(self) -> str:
        """The name of the manifest for this board's VBIOS in NVIDIA's RIM service."""
        version = self.vbios_version.replace(".", "")
        return f"NV_GPU_VBIOS_{self.project}_{self.project_sku}_{self.chip_sku}_{version}"


def read_report(data: bytes) -> bytes:
    """The raw report from a file that contains it raw, as hex text or as base64. Raises :class:`MalformedError`."""
    if len(data) > 3 * MAX_REPORT_BYTES:
        raise _malformed("it is too large", f"at most {MAX_REPORT_BYTES} bytes", f"{len(data)} bytes in the file")
    if data[:2] == bytes([_SPDM_1_1, _GET_MEASUREMENTS]):
        return data
    text = b"".join(data.split())
    try:
        return bytes.fromhex(text.decode("ascii"))
    except ValueError:
        pass
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise _malformed("unknown file format", "a report that is raw, hex or base64", f"{len(data)} bytes") from None


def parse_exchange(data: bytes) -> Exchange:
    """Parse exactly one report of a GPU or a switch, without verifying it.

    Raises :class:`MalformedError` ``MALFORMED``, ``TOO_LARGE`` or ``UNSUPPORTED``.
    """
    if len(data) > MAX_REPORT_BYTES:
        raise MalformedError(
            Reason.TOO_LARGE,
            "NVIDIA report: it is too large",
            expected=f"at most {MAX_REPORT_BYTES} bytes",
            actual=f"{len(data)} bytes",
        )
    body = _Bytes(data)
    version, code, attributes, operation, nonce, slot = _REQUEST.unpack(body.take(_REQUEST.size, "request"))
    if (version, code) != (_SPDM_1_1, _GET_MEASUREMENTS):
        raise _malformed("wrong request", "SPDM 1.1 GET_MEASUREMENTS", f"{version:#x} {code:#x}")
    if (attributes, operation) != (_SIGNATURE_WANTED, _ALL_BLOCKS) or slot > 7:
        raise _malformed("wrong request", "a signature over all blocks from slot 0 … 7", data[2:4].hex())
    version, code, param1, response_slot, count, record_size = _RESPONSE.unpack(body.take(_RESPONSE.size, "response"))
    if (version, code) != (_SPDM_1_1, _MEASUREMENTS):
        raise _malformed("wrong response", "SPDM 1.1 MEASUREMENTS", f"{version:#x} {code:#x}")
    if param1 or response_slot != slot:
        raise _malformed("wrong response", f"parameters 0 and {slot}", f"{param1} and {response_slot}")
    blocks = _blocks(body.take(int.from_bytes(record_size, "little"), "measurement record"), count)
    response_nonce = body.take(NONCE_BYTES, "response nonce")
    opaque = _opaque_data(body.take(body.u16("opaque length"), "opaque data"))
    signed_size = body.position
    signature = body.take(SIGNATURE_BYTES, "signature")
    if any(data[body.position :]):
        raise _malformed("there are bytes after the signature", "none, or zeros", f"{body.left} bytes")
    r, s = int.from_bytes(signature[:DIGEST_BYTES], "big"), int.from_bytes(signature[DIGEST_BYTES:], "big")
    return Exchange(nonce, response_nonce, slot, blocks, opaque, data[:signed_size], (r, s))


def pdis(data: bytes) -> frozenset[str]:
    """The PDIs in a list, in hex, without the zeros of unused links. Raises :class:`MalformedError`."""
    if len(data) % PDI_BYTES:
        raise _malformed("wrong list of linked devices", f"{PDI_BYTES} bytes for each", f"{len(data)} bytes")
    return frozenset(data.hex(" ", PDI_BYTES).split()) - {"00" * PDI_BYTES}


def parse_report(data: bytes) -> GpuReport:
    """Parse exactly one report of a GPU, without verifying it. Raises the errors of :func:`parse_exchange`."""
    nonce, response_nonce, slot, blocks, opaque, signed, signature = parse_exchange(data)
    fields = opaque.fields
    data_version = _data_version(opaque)
    _check_gpu_fields(fields, data_version)
    return GpuReport(
        nonce=nonce,
        response_nonce=response_nonce,
        slot=slot,
        blocks=blocks,
        driver_version=_text(fields, Field.DRIVER_VERSION),
        vbios_version=_vbios_version(fields),
        architecture=_GPU_INFO.unpack(_sized(fields, Field.GPU_INFO, _GPU_INFO.size))[0],
        project=_text(fields, Field.PROJECT),
        project_sku=_text(fields, Field.PROJECT_SKU),
        chip_sku=_text(fields, Field.CHIP_SKU),
        board_id=_integer(fields, Field.BOARD_ID, 4),
        nvdec0_enabled=_switch(fields, Field.NVDEC0_STATUS),
        fwid=_sized(fields, Field.FWID, DIGEST_BYTES) if Field.FWID in fields else b"",
        protected_pcie=_switch(fields, Field.PROTECTED_PCIE_STATUS) if Field.PROTECTED_PCIE_STATUS in fields else None,
        feature_flag=_integer(fields, Field.FEATURE_FLAG, 2) if Field.FEATURE_FLAG in fields else None,
        data_version=data_version,
        chip_info=found[0].decode() if (found := _TEXT.match(fields.get(Field.CHIP_INFO, b""))) else "",
        switches=pdis(fields.get(Field.SWITCH_PDI, b"")[::-1]),  # GPUs write each PDI in reverse
        svns=opaque.svns,
        signed=signed,
        signature=signature,
    )


class _Bytes:
    """Reads bytes from start to end. Raises :class:`MalformedError` if there are too few."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.position = 0

    @property
    def left(self) -> int:
        return len(self._data) - self.position

    def take(self, size: int, what: str) -> bytes:
        if size > self.left:
            raise _malformed(f"the {what} is cut off", f"{size} bytes", f"{self.left} bytes")
        self.position += size
        return self._data[self.position - size : self.position]

    def u16(self, what: str) -> int:
        return int.from_bytes(self.take(2, what), "little")


def _blocks(record: bytes, count: int) -> Mapping[int, MeasurementBlock]:
    blocks: dict[int, MeasurementBlock] = {}
    position = last = 0
    for _ in range(count):  # without _Bytes, to be faster: there are 64 blocks, and each release parses a report
        end = position + _BLOCK.size
        if end > len(record):
            raise _malformed("the measurement record is cut off", f"{count} blocks", f"{len(blocks)} and a part of one")
        index, specification, size, value_type, value_size = _BLOCK.unpack_from(record, position)
        if specification != _DMTF or size != value_size + 3:
            raise _malformed(f"wrong measurement block {index}", "DMTF's form", f"form {specification}, {size} bytes")
        if index <= last:
            raise _malformed("wrong order of measurement blocks", "ascending indices from 1", f"{index} after {last}")
        last = index
        position = end + value_size
        blocks[index] = MeasurementBlock(value_type, record[end:position])
    if not blocks or position != len(record):
        raise _malformed(
            "wrong measurement record",
            f"{max(count, 1)} blocks and nothing else",
            f"{len(blocks)} blocks in {len(record)} bytes",
        )
    return MappingProxyType(blocks)


def _opaque_data(data: bytes) -> OpaqueData:
    reader = _Bytes(data)
    has_header = data.startswith(_OPAQUE_MAGIC)
    if has_header:
        profile, major, padding = _OPAQUE_HEADER.unpack(reader.take(_OPAQUE_HEADER.size, "opaque header"))
        if (profile, major) != (0, _VERSION_WITH_HEADER):
            raise _unknown_version(f"{major} of profile {profile}")
        if padding:
            raise _malformed("wrong opaque header", "a zero at its end", padding)
    values: dict[int, bytes] = {}
    svns: dict[int, int] = {}
    while reader.left:
        number = reader.u16("opaque field")
        value_type = reader.u16("opaque field") if has_header else None
        if number in values:
            raise _malformed("repeated opaque field", "each field once", f"type {number} twice")
        values[number] = reader.take(reader.u16("opaque field"), f"opaque field {number}")
        if value_type == _SVN_VALUE_TYPE and len(values[number]) == 2:
            svns[number] = int.from_bytes(values[number], "little")
    fields = {_FIELDS[number]: value for number, value in values.items() if number in _FIELDS}
    return OpaqueData(has_header, MappingProxyType(fields), MappingProxyType(svns))


def _data_version(opaque: OpaqueData) -> int:
    if opaque.has_header:  # the field DATA_VERSION has another form then, and only the header counts
        return _VERSION_WITH_HEADER
    version = _integer(opaque.fields, Field.DATA_VERSION, 2) if Field.DATA_VERSION in opaque.fields else 0
    if version not in _VERSIONS_WITHOUT_HEADER:
        raise _unknown_version(f"{version} without a header")
    return version


def _unknown_version(actual: str) -> MalformedError:
    return MalformedError(
        Reason.UNSUPPORTED,
        "NVIDIA report: unknown version of the opaque data",
        expected="0 or 1, or 2 in a header of profile 0",
        actual=actual,
    )


def _check_gpu_fields(fields: Mapping[Field, bytes], version: int) -> None:
    missing = [each.name for each in _REQUIRED if each not in fields]
    if missing:
        raise _malformed("missing opaque field", "all fields that identify the board", f"no {', '.join(missing)}")
    if version >= 1 and Field.FEATURE_FLAG not in fields:
        raise _malformed("missing opaque field", "a feature flag, from version 1 on", "none")


def _sized(fields: Mapping[Field, bytes], name: Field, size: int) -> bytes:
    value = fields[name]
    if len(value) != size:
        raise _malformed(f"wrong opaque field {name.name}", f"{size} bytes", f"{len(value)} bytes")
    return value


def _integer(fields: Mapping[Field, bytes], name: Field, size: int) -> int:
    return int.from_bytes(_sized(fields, name, size), "little")


def _switch(fields: Mapping[Field, bytes], name: Field) -> bool:
    value = _sized(fields, name, 1)[0]
    if value not in (_ON, _OFF):
        raise _malformed(f"wrong opaque field {name.name}", f"{_ON:#x} or {_OFF:#x}", f"{value:#x}")
    return value == _ON


def _text(fields: Mapping[Field, bytes], name: Field) -> str:
    """An ASCII text that ends with one or more zero bytes."""
    value = fields[name]
    text = value.rstrip(b"\0")
    if not _TEXT.fullmatch(text) or len(text) == len(value):
        raise _malformed(
            f"wrong opaque field {name.name}", "letters, digits, '.', '_', '-' and a final zero", value[:40]
        )
    return text.decode("ascii")


def _vbios_version(fields: Mapping[Field, bytes]) -> str:
    """The VBIOS version, from a 32-bit number, an OEM byte, and three zero bytes.

    For example, ``00 5e 00 96 01 …`` means 96.00.5E.00.01.
    """
    value = _sized(fields, Field.VBIOS_VERSION, 8)
    if any(value[5:]):
        raise _malformed("wrong opaque field VBIOS_VERSION", "five bytes and three zeros", value.hex())
    return bytes([*reversed(value[:4]), value[4]]).hex(".").upper()


def _malformed(what: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"NVIDIA report: {what}", expected=expected, actual=actual)
