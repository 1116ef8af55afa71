"""Reads and writes the JSON list in which NVIDIA's attestation SDK saves the evidence of GPUs and switches."""

from __future__ import annotations

import base64

from keyquorum_core.attestation.nvidia.certificates import read_certificates
from keyquorum_core.attestation.nvidia.cmw import read_cmw
from keyquorum_core.attestation.nvidia.evidence import MAX_GPUS, GpuEvidence, ShownGpu
from keyquorum_core.attestation.nvidia.report import MAX_REPORT_BYTES, parse_exchange
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, RefusedError

_WHAT = "evidence of NVIDIA's SDK"
_PEM = b"-----BEGIN CERTIFICATE-----\n%b-----END CERTIFICATE-----\n"
_ARCHITECTURES = ("HOPPER", "BLACKWELL", "RUBIN", "LS10")


def looks_like_list(data: bytes) -> bool:
    """Whether a file seems to be such a list, or a CMW file. Use it only to sort files: it verifies nothing."""
    return data.lstrip()[:1] in (b"[", b"{")


def read_list(data: bytes) -> tuple[list[ShownGpu], list[ShownGpu]]:
    """The GPUs and the switches in a list or a CMW file of at most 1 MiB.

    Raises :class:`MalformedError`, and :class:`RefusedError` ``BINDING`` if a report has another nonce than its entry.
    """
    if data.lstrip()[:1] == b"{":
        return read_cmw(data)
    gpus: list[ShownGpu] = []
    switches: list[ShownGpu] = []
    listed = Fields({"devices": loads(data, _WHAT, max_depth=2)}, _WHAT)
    for each in listed.list("devices", min_items=1, max_items=2 * MAX_GPUS):
        fields = Fields(each, _WHAT)
        architecture = fields.text("arch").upper()
        if architecture not in _ARCHITECTURES:
            raise MalformedError(
                Reason.UNSUPPORTED, f"{_WHAT}: unknown arch", expected=", ".join(_ARCHITECTURES), actual=architecture
            )
        report = fields.base64("evidence", max_bytes=MAX_REPORT_BYTES)
        chain = read_certificates([fields.base64("certificate")])
        signed = parse_exchange(report).nonce.hex()
        asked = fields.text("nonce").lower() if "nonce" in fields else signed
        for unsigned in {"version", "driver_version", "vbios_version"}.intersection(fields.names()):
            fields.raw(unsigned)
        fields.done()
        if asked != signed:
            raise RefusedError(
                Reason.BINDING, "the report is not bound to the nonce in its file", expected=asked, actual=signed
            )
        (switches if architecture == "LS10" else gpus).append(ShownGpu(report, chain))
    return gpus, switches


def write_list(evidence: GpuEvidence) -> bytes:
    """The list for a machine in protected PCIe mode, which only Hopper has."""
    return jcs.dumps(
        [
            {
                "arch": architecture,
                "evidence": base64.b64encode(each.report).decode(),
                "certificate": base64.b64encode(
                    b"".join(_PEM % base64.encodebytes(der) for der in each.chain)
                ).decode(),
                "nonce": parse_exchange(each.report).nonce.hex(),
            }
            for architecture, devices in (("HOPPER", evidence.gpus), ("LS10", evidence.switches))
            for each in devices
        ]
    )
