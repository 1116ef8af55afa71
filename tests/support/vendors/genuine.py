"""Genuine evidence of every type, split into named parts, with its verifier. Bit-flip tests and fuzzers start from it.

Each type has a sample from the tests' own vendors. If the folder of vectors exists, it also has one from real hardware.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache, partial

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from keyquorum_core.attestation.formats.cbor import item_size
from keyquorum_core.attestation.nitro.reference import NitroReferenceValues
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.sev_snp.report import read_report
from keyquorum_core.attestation.tdx.reference import TdxReferenceValues
from keyquorum_core.attestation.tpm2.keys import read_key
from keyquorum_core.attestation.tpm2.verify import Tpm2Evidence
from keyquorum_core.offline.verdicts.nitro import judge_nitro
from keyquorum_core.offline.verdicts.nvidia import judge_nvidia_gpu
from keyquorum_core.offline.verdicts.tdx import judge_tdx
from keyquorum_core.offline.verdicts.tpm2 import judge_tpm2
from keyquorum_core.offline.verdicts.verdict import EvidenceVerdict, judge_sev_snp
from tests.support import vendor
from tests.support.machines import soft_tpm
from tests.support.vendors import intel_vendor, nitro_vendor, nvidia
from tests.support.vendors.vectors import vector

__all__ = ["OWN", "REAL", "Genuine", "nitro_reference", "nitro_reference_json", "tdx_reference", "tdx_reference_json"]

Parts = Mapping[str, bytes]


@dataclass(frozen=True)
class Genuine:
    """Unmodified, genuine evidence."""

    type: str
    parts: Parts
    judge_then: Callable[[Parts, int], EvidenceVerdict]
    """Judges parts at a moment (unix seconds)."""
    now: int
    """A time at which the evidence is acceptable."""
    unsigned: Mapping[str, Sequence[range]] = field(default_factory=dict)
    """For each part, the bytes that no signature or digest covers. Parts that are not listed are fully covered."""

    def judge(self, parts: Parts) -> EvidenceVerdict:
        return self.judge_then(parts, self.now)

    def with_part(self, name: str, data: bytes) -> EvidenceVerdict:
        """The verdict with one part replaced."""
        return self.judge({**self.parts, name: data})


def _moment(text: str) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp())


def _snp(parts: Parts, now: int, *, own: bool) -> EvidenceVerdict:
    endorsements = [parts[each] for each in ("vek", "intermediate", "root") if each in parts]
    reference = vendor.reference_values().section("sev-snp") if own else None
    return judge_sev_snp(parts["report"], endorsements, now=now, reference=reference)


@cache
def own_sev_snp() -> Genuine:
    chip = vendor.development_chip()
    names = ("vek", "intermediate", "root")
    parts = {"report": chip.sign_report(bytes(range(64)), vendor.MEASUREMENT)}
    parts |= dict(zip(names, chip.endorsements, strict=True))
    return Genuine("sev-snp", parts, partial(_snp, own=True), vendor.CREATED_AT + 1000)


@cache
def real_sev_snp() -> Genuine:
    parts = {
        "report": read_report(vector("sev_snp/report_milan.hex")),
        "vek": vector("sev_snp/vcek_milan.der"),
        **dict(zip(("intermediate", "root"), _ders(vector("sev_snp/ask_ark_milan.pem")), strict=True)),
    }
    return Genuine("sev-snp", parts, partial(_snp, own=False), _moment("2024-06-01"))


def _ders(pem: bytes) -> list[bytes]:
    return [each.public_bytes(Encoding.DER) for each in x509.load_pem_x509_certificates(pem)]


def tdx_reference_json() -> dict[str, object]:
    """Return reference values that accept :func:`own_tdx`."""
    registers = {f"rtmr{index}": [bytes([0xB0 + index] * 48).hex()] for index in range(4)}
    image = {"name": "worker", "mrtd": "a1" * 48, "mrconfigid": ["c0" * 48], **registers}
    return {
        "roots": [],
        "development_roots": [intel_vendor.intel_vendor().fingerprint],
        "images": [image],
        "minimum_tcb_evaluation_data_number": 18,
        "max_collateral_age": 864_000,
        "tcb_exceptions": [],
    }


def _tdx(parts: Parts, now: int, *, own: bool) -> EvidenceVerdict:
    return judge_tdx(parts["quote"], parts["collateral"], now=now, reference=tdx_reference() if own else None)


def tdx_reference() -> TdxReferenceValues:
    return TdxReferenceValues.parse(tdx_reference_json())


@cache
def own_tdx() -> Genuine:
    parts = {"quote": intel_vendor.intel_vendor().quote(), "collateral": intel_vendor.good_collateral()}
    return Genuine("tdx", parts, partial(_tdx, own=True), intel_vendor.NOW, _around_strings(parts["collateral"]))


@cache
def real_tdx() -> Genuine:
    parts = {"quote": vector("tdx/tdx_quote"), "collateral": vector("tdx/tdx_quote_collateral.json")}
    return Genuine("tdx", parts, partial(_tdx, own=False), _moment("2025-07-01"), _around_strings(parts["collateral"]))


def _around_strings(collateral: bytes) -> Mapping[str, Sequence[range]]:
    """Return the ranges of the JSON syntax around the values. No signature covers them."""
    ranges, at = [], 0
    for value in json.loads(collateral).values():
        for text in {json.dumps(value, ensure_ascii=False)[1:-1], json.dumps(value)[1:-1]}:
            start = collateral.find(text.encode(), at)
            if start >= 0:
                ranges.append(range(at, start))
                at = start + len(text.encode())
                break
        else:
            raise AssertionError("a value of the collateral was not found in its bytes")
    return {"collateral": (*ranges, range(at, len(collateral)))}


def _tpm2(parts: Parts, now: int, *, template: Tpm2Evidence, enrolled: frozenset[str]) -> EvidenceVerdict:
    bank, size = template.bank, len(next(iter(template.pcrs.values())))
    values = [parts["pcrs"][at : at + size] for at in range(0, len(parts["pcrs"]), size)]
    evidence = Tpm2Evidence(
        base64.b64encode(parts["ak"]).decode(),
        parts["quote"],
        parts["signature"],
        bank,
        dict(zip(sorted(template.pcrs), values, strict=True)),
        parts.get("event_log", b""),
    )
    return judge_tpm2(evidence.to_bytes(), now=0, enrolled_aks=enrolled)


def _tpm_parts(evidence: Tpm2Evidence) -> dict[str, bytes]:
    parts = {
        "ak": read_key(evidence.ak_public).spki,
        "quote": evidence.quote,
        "signature": evidence.signature,
        "pcrs": b"".join(value for _, value in sorted(evidence.pcrs.items())),
    }
    return parts | ({"event_log": evidence.event_log} if evidence.event_log else {})


@cache
def own_tpm2() -> Genuine:
    """Return TPM evidence with an event log. The log is unsigned: only the PCR values that it replays to are signed."""
    log, pcrs = soft_tpm.secure_boot_log()
    evidence = soft_tpm.evidence(fields=soft_tpm.QuoteFields(pcrs=pcrs), event_log=log)
    judge = partial(_tpm2, template=evidence, enrolled=frozenset({soft_tpm.soft_key().fingerprint}))
    return Genuine("tpm2", _tpm_parts(evidence), judge, 0, {"event_log": (range(len(log)),)})


@cache
def real_tpm2() -> Genuine:
    document = json.loads(vector("tpm/tpm_evidence.json"))
    quote = document["tpm_quote"]
    evidence = Tpm2Evidence(
        document["ak_public"],
        base64.b64decode(quote["message"]),
        base64.b64decode(quote["signature"]),
        "sha256",
        {index: bytes.fromhex(value) for index, value in enumerate(quote["pcrs"])},
    )
    enrolled = frozenset({read_key(evidence.ak_public).fingerprint})
    return Genuine("tpm2", _tpm_parts(evidence), partial(_tpm2, template=evidence, enrolled=enrolled), 0)


def _gpu(parts: Parts, now: int, *, own: bool) -> EvidenceVerdict:
    endorsements = [data for name, data in parts.items() if name != "report"]
    reference = NvidiaReferenceValues.parse(nvidia.reference_json()) if own else None
    return judge_nvidia_gpu(parts["report"], endorsements, now=now, reference=reference)


@cache
def own_nvidia_gpu() -> Genuine:
    chain = nvidia.gpu().chain
    parts = {"report": nvidia.gpu().report()}
    parts |= {f"certificate {index}": der for index, der in enumerate(chain.ders)}
    parts |= {"driver RIM": nvidia.rim_maker().driver, "VBIOS RIM": nvidia.rim_maker().vbios}
    parts["OCSP response"] = nvidia.ocsp_response(chain.links[1], chain.links[2])
    return Genuine(
        "nvidia-gpu",
        parts,
        partial(_gpu, own=True),
        nvidia.CREATED_AT + 2000,
        {name: _outside_signature(parts[name]) for name in ("driver RIM", "VBIOS RIM")},
    )


@cache
def real_nvidia_gpu() -> Genuine:
    chain = _ders(vector("nvidia/hopper_535.86.09_chain.txt"))
    rim = vector("nvidia/vbios_1010_0200_882_96005E0001.swidtag")
    parts = {"report": bytes.fromhex(vector("nvidia/hopper_535.86.09_report.txt").decode().strip())}
    parts |= {f"certificate {index}": der for index, der in enumerate(chain)}
    parts["VBIOS RIM"] = rim
    judge = partial(_gpu, own=False)
    return Genuine("nvidia-gpu", parts, judge, _moment("2025-01-15"), {"VBIOS RIM": _outside_signature(rim)})


_SIGNATURE = re.compile(rb"<(?:\w+:)?Signature[ >]")


def _outside_signature(rim: bytes) -> Sequence[range]:
    """The prolog, and the signature's own markup, of which only ``SignedInfo`` is signed."""
    signature = _SIGNATURE.search(rim)
    assert signature is not None
    signed_info = rim.index(b"SignedInfo", signature.start())
    end = rim.index(b"SignedInfo", signed_info + 1)
    return range(rim.index(b"<SoftwareIdentity")), range(signature.start(), signed_info), range(end, len(rim))


def _nitro(parts: Parts, now: int, *, own: bool) -> EvidenceVerdict:
    return judge_nitro(parts["document"], now=now, reference=nitro_reference() if own else None)


def nitro_reference() -> NitroReferenceValues:
    return NitroReferenceValues.parse(nitro_reference_json())


def nitro_reference_json() -> dict[str, object]:
    """Return reference values that accept :func:`own_nitro`."""
    pcrs = {str(index): bytes([0xD0 + index] * 48).hex() for index in range(3)}
    return {
        "roots": [],
        "development_roots": [nitro_vendor.nitro_vendor().fingerprint],
        "images": [{"name": "worker", "pcrs": pcrs}],
        "max_document_age": 300,
    }


@cache
def own_nitro() -> Genuine:
    document = nitro_vendor.nitro_vendor().document()
    return Genuine("nitro", {"document": document}, partial(_nitro, own=True), nitro_vendor.NOW + 60)


@cache
def real_nitro() -> Genuine:
    """Return a real Nitro document. It is genuine, but not acceptable, because it binds no key."""
    captured = vector("nitro/nitro_attestation.bin")
    document = captured[4 : 4 + item_size(captured[4:], "document", max_depth=3)]
    return Genuine("nitro", {"document": document}, partial(_nitro, own=False), _moment("2025-12-25T13:15:37"))


OWN: Mapping[str, Callable[[], Genuine]] = {
    "sev-snp": own_sev_snp,
    "tdx": own_tdx,
    "tpm2": own_tpm2,
    "nvidia-gpu": own_nvidia_gpu,
    "nitro": own_nitro,
}
"""Generated evidence by type. It lets a fresh clone test every check."""
REAL: Mapping[str, Callable[[], Genuine]] = {
    "sev-snp": real_sev_snp,
    "tdx": real_tdx,
    "tpm2": real_tpm2,
    "nvidia-gpu": real_nvidia_gpu,
    "nitro": real_nitro,
}
"""Real evidence by type. Each function skips the test if the vectors are missing."""
