"""Reads the files in which other tools store SEV-SNP reports and TDX quotes (docs/reference/verdicts.md).

Nothing here is trusted. The result is the raw evidence, whose signature the caller verifies.
"""

from __future__ import annotations

import base64
from contextlib import suppress

from keyquorum_core.attestation.formats.reference_fields import bad
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.sev_snp.report import REPORT_BYTES, SIGNED_BYTES, read_report
from keyquorum_core.encoding.strict_json import Fields, loads

_SNP, _TDX = "SEV-SNP evidence of Confidential Containers", "TDX evidence"
_MAX_JSON = 16 << 20
# The fields of the Rust crate `sev`, versions 6 and 7, with their offsets and sizes in the report.
_INTEGERS = {
    "version": (0x000, 4),
    "guest_svn": (0x004, 4),
    "policy": (0x008, 8),
    "vmpl": (0x030, 4),
    "sig_algo": (0x034, 4),
    "plat_info": (0x040, 8),
    "key_info": (0x048, 4),
}
_OPTIONAL_INTEGERS = {
    "cpuid_fam_id": (0x188, 1),
    "cpuid_mod_id": (0x189, 1),
    "cpuid_step": (0x18A, 1),
    "launch_mit_vector": (0x1F8, 8),
    "current_mit_vector": (0x200, 8),
}
_ARRAYS = {
    "family_id": (0x010, 16),
    "image_id": (0x020, 16),
    "report_data": (0x050, 64),
    "measurement": (0x090, 48),
    "host_data": (0x0C0, 32),
    "id_key_digest": (0x0E0, 48),
    "author_key_digest": (0x110, 48),
    "report_id": (0x140, 32),
    "report_id_ma": (0x160, 32),
    "chip_id": (0x1A0, 64),
}
_TCBS = {"current_tcb": 0x038, "reported_tcb": 0x180, "committed_tcb": 0x1E0, "launch_tcb": 0x1F0}
_FIRMWARE_VERSIONS = {"current": 0x1E8, "committed": 0x1EC}
_SCALAR_BYTES = 72


def read_snp_file(data: bytes) -> tuple[bytes, list[bytes]]:
    """The raw report, and the endorsements that the file contains. Raises :class:`MalformedError`.

    The file is a raw report, hex text, or the JSON of Confidential Containers' attester."""
    if not _is_json(data):
        return read_report(data), []
    fields = Fields(loads(data, _SNP, max_bytes=_MAX_JSON, max_depth=4, max_digits=20), _SNP)
    report = _assemble_report(fields.object("attestation_report"))
    table = _optional(fields, "cert_chain") or []
    if not isinstance(table, list):
        raise bad(_SNP, "cert_chain", "a list or null", type(table).__name__)
    return report, [_byte_array(Fields(entry, _SNP), "data", 0, 64 << 10) for entry in table]


def read_tdx_file(data: bytes) -> bytes:
    """The raw quote. Raises :class:`MalformedError`.

    The file is a raw quote, hex or base64 text, or JSON with such text in ``quote``, as Confidential Containers and
    dstack write it."""
    if _is_json(data):
        data = Fields(loads(data, _TDX, max_bytes=_MAX_JSON), _TDX).text("quote", max_length=1 << 20).encode()
    text = b"".join(data.split())
    with suppress(ValueError):
        return bytes.fromhex(text.decode("ascii").removeprefix("0x"))
    with suppress(ValueError):
        return base64.b64decode(text, validate=True)
    return data  # a raw quote begins with its version, which is not a character of either encoding


def _is_json(data: bytes) -> bool:
    return data.lstrip().startswith(b"{")


def _assemble_report(fields: Fields) -> bytes:
    """Put each field back where the firmware has signed it. Reserved bytes are zero."""
    parts = {offset: _little_endian(fields.raw(name), name, size) for name, (offset, size) in _INTEGERS.items()}
    for name, (offset, size) in _OPTIONAL_INTEGERS.items():
        parts[offset] = _little_endian(_optional(fields, name) or 0, name, size)
    for name, (offset, size) in _ARRAYS.items():
        parts[offset] = _byte_array(fields, name, size, size)
    for name, offset in _TCBS.items():
        parts[offset] = _tcb(fields.object(name))
    for name, offset in _FIRMWARE_VERSIONS.items():
        version = fields.object(name)
        parts[offset] = bytes(version.integer(part, 0, 255) for part in ("build", "minor", "major"))
    signature = fields.object("signature")
    parts[SIGNED_BYTES] = b"".join(_byte_array(signature, name, _SCALAR_BYTES, _SCALAR_BYTES) for name in "rs")
    fields.done()
    report = bytearray(REPORT_BYTES)
    for offset, part in parts.items():
        report[offset : offset + len(part)] = part
    return bytes(report)


def _tcb(fields: Fields) -> bytes:
    """Only Turin has the component ``fmc``. Milan has the same layout as Genoa."""
    levels = {name: level for name, level in fields.rest().items() if level is not None}
    product = Product.TURIN if "fmc" in levels else Product.GENOA
    components = Fields(levels, _SNP)
    return product.pack({name: components.integer(name, 0, 255) for name in product.layout})


def _optional(fields: Fields, name: str) -> object:
    return fields.raw(name) if name in fields else None


def _little_endian(value: object, name: str, size: int) -> bytes:
    if type(value) is not int or not 0 <= value < 1 << 8 * size:
        raise bad(_SNP, name, f"an unsigned integer of {8 * size} bits", "another value")
    return value.to_bytes(size, "little")


def _byte_array(fields: Fields, name: str, minimum: int, maximum: int) -> bytes:
    numbers = fields.list(name, min_items=minimum, max_items=maximum)
    return b"".join(_little_endian(number, name, 1) for number in numbers)
