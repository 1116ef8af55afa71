"""The evidence of an Azure confidential VM, in the JSON of Confidential Containers (docs/spec/evidence-azure.md)."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from keyquorum_core.attestation.azure.hcl import AZ_SNP, HclReport, parse_hcl
from keyquorum_core.attestation.formats.base64url import decode
from keyquorum_core.attestation.formats.reference_fields import bad
from keyquorum_core.attestation.tpm2.verify import MAX_EVIDENCE_BYTES, Tpm2Evidence
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads

PCRS = 24
_PCR_BYTES = 32
_WHAT = "Azure evidence"


@dataclass(frozen=True, slots=True)
class AzureEvidence:
    """Parsed evidence. It is not verified."""

    type: str
    hcl: HclReport
    voucher: bytes
    """The data that verifies the hardware's report: the quote for TDX, or the VCEK, which can be left out."""
    quote: Tpm2Evidence
    """The vTPM's quote over all SHA-256 PCRs. Its key is the one in ``hcl``."""
    event_log: bytes = b""

    @property
    def report(self) -> bytes:
        """The bytes that the hardware signed: the SEV-SNP report, or the TDX quote."""
        return self.hcl.hardware_report if self.type == AZ_SNP else self.voucher

    def endorsements(self, others: Sequence[bytes]) -> tuple[bytes, ...]:
        """The endorsements of :attr:`report`: the VCEK, if the evidence contains it, and ``others``."""
        return (self.voucher, *others) if self.type == AZ_SNP and self.voucher else tuple(others)

    def to_bytes(self) -> bytes:
        """The evidence as RFC 8785 JSON of version 1."""
        parts = {"hcl_report": self.hcl.raw, _voucher(self.type): self.voucher, "event_log": self.event_log}
        quote = {
            "message": self.quote.quote.hex(),
            "signature": self.quote.signature.hex(),
            "pcrs": [value.hex() for _, value in sorted(self.quote.pcrs.items())],
        }
        encoded = {name: base64.urlsafe_b64encode(value).decode() for name, value in parts.items() if value}
        return jcs.dumps({"version": 1, "tpm_quote": quote, **encoded})

    @classmethod
    def parse(cls, kind: str, data: bytes) -> AzureEvidence:
        """Read JSON of at most 512 KiB. Raises :class:`MalformedError`."""
        fields = Fields(loads(data, _WHAT, max_bytes=MAX_EVIDENCE_BYTES, max_depth=4), _WHAT)
        if "version" not in fields:
            return cls._unversioned(kind, fields)
        fields.integer("version", 1, 2)
        hcl = parse_hcl(kind, _decoded(fields, "hcl_report"))
        given = fields.object("tpm_quote")
        pcrs = dict(enumerate(given.hexes("pcrs", _PCR_BYTES, max_items=PCRS)))
        quote = Tpm2Evidence(hcl.ak, _hex(given, "message"), _hex(given, "signature"), "sha256", pcrs)
        log = _decoded(fields, "event_log") if "event_log" in fields else b""
        voucher = _decoded(fields, _voucher(kind)) if kind != AZ_SNP or "vcek" in fields else b""
        given.done()
        fields.done()
        return cls(kind, hcl, voucher, quote, log)

    @classmethod
    def _unversioned(cls, kind: str, fields: Fields) -> AzureEvidence:
        """The older form, in which bytes are lists of numbers, and the VCEK is PEM."""
        snp = kind == AZ_SNP
        hcl = parse_hcl(kind, _numbers(fields.raw("report" if snp else "hcl_report")))
        given = fields.object("quote" if snp else "tpm_quote")
        pcrs = dict(enumerate(map(_numbers, given.list("pcrs", max_items=PCRS))))
        if any(len(each) != _PCR_BYTES for each in pcrs.values()):  # the quote does not sign where each one ends
            raise bad(_WHAT, "pcrs", f"{_PCR_BYTES} bytes each", "another size")
        quote = Tpm2Evidence(hcl.ak, _numbers(given.raw("message")), _numbers(given.raw("signature")), "sha256", pcrs)
        voucher = fields.text("vcek", max_length=16 << 10).encode() if snp else _numbers(fields.raw("td_quote"))
        given.done()
        fields.done()
        return cls(kind, hcl, voucher, quote)


def _voucher(kind: str) -> str:
    return "vcek" if kind == AZ_SNP else "td_quote"


def _decoded(fields: Fields, name: str) -> bytes:
    value = fields.raw(name)
    if not isinstance(value, str):
        raise bad(_WHAT, name, "base64url", type(value).__name__)
    return decode(value, f"{_WHAT}.{name}")


def _hex(fields: Fields, name: str) -> bytes:
    text = fields.text(name, max_length=2048)
    return Fields({name: text}, _WHAT).hex(name, len(text) // 2)


def _numbers(value: object) -> bytes:
    if isinstance(value, list):
        with suppress(TypeError, ValueError):
            return bytes(value)
    raise bad(_WHAT, "version", "a version, or bytes as lists of numbers", "neither")
