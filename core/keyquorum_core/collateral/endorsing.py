"""Adds collateral files to the endorsements that a worker has from its host and its operator. The newer file is used.

Hardware does not sign endorsements, so they can be changed afterwards. All functions raise :class:`MalformedError`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from cryptography import x509
from cryptography.x509 import ocsp

from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.nvidia.ocsp import looks_like_ocsp
from keyquorum_core.attestation.sev_snp.revocation import looks_like_crl
from keyquorum_core.attestation.sev_snp.selection import select_endorsements
from keyquorum_core.collateral import needs
from keyquorum_core.collateral.files import INTEL_MEMBERS, Span, certificates_in, json_in, kind_of, reading, span_of
from keyquorum_core.encoding import jcs

__all__ = ["complete", "endorse", "spans"]


def endorse(item: EvidenceItem, files: Mapping[str, bytes], now: int) -> EvidenceItem:
    """The item with those of the ``files`` that it needs."""
    vendor = needs.VENDORS.get(item.type)
    if vendor is None or not files:
        return item
    with reading("an endorsement"):
        if vendor == "amd":
            added = [files[name] for names in needs.amd_names(item) for name in names if name in files]
            own = needs.inner(item)
            found = select_endorsements(own.evidence, (*own.endorsements, *added), now)
            found = found[len(own.endorsements) - len(item.endorsements) :]  # Azure's VCEK stays in the evidence
        else:
            found = _intel(item, files, now) if vendor == "intel" else _nvidia(item, files)
    return replace(item, endorsements=found)


def _intel(item: EvidenceItem, files: Mapping[str, bytes], now: int) -> tuple[bytes, ...]:
    own, *logs = item.endorsements
    members, newer = json_in(own).rest(), {}
    for name in files.keys() & needs.intel_names(item):
        part = INTEL_MEMBERS[kind_of(name)]
        if part[0] not in members or _rank(name, files[name], now) > _rank(name, own, now):
            delivered = json_in(files[name])
            newer.update({each: delivered.raw(each) for each in part})
    return (jcs.dumps(members | newer) if newer else own, *logs)


def _rank(name: str, data: bytes, now: int) -> tuple[bool, int, int]:
    """Intel keeps signing the data of earlier TCB recoveries with new dates, so the recovery's number comes first."""
    span, number = span_of(name, data), 0
    if not span.kind.endswith("crl"):
        signed = json_in(data).text(INTEL_MEMBERS[span.kind][0], max_length=len(data))
        number = json_in(signed.encode()).integer("tcbEvaluationDataNumber", 0, 1 << 32)
    return now <= span.expires_at, number, span.issued_at


def _nvidia(item: EvidenceItem, files: Mapping[str, bytes]) -> tuple[bytes, ...]:
    names = needs.rim_names(item)
    rims = [each for each in item.endorsements if not looks_like_ocsp(each)]
    if files.keys() >= set(names):
        rims = [files[name] for name in names]
    own = list(filter(looks_like_ocsp, item.endorsements))
    devices = [list(map(x509.load_der_x509_certificate, chain)) for chain in needs.device_chains(item)]
    responses = []
    for chain in (*devices, *map(certificates_in, rims)):
        for name, pair in needs.ocsp_names(chain).items():
            known = [each for each in (files.get(name), *own) if each and _is_about(each, *pair)]
            responses += sorted(known, key=lambda each: -span_of("nvidia-ocsp", each).issued_at)[:1]
    return tuple(dict.fromkeys((*rims, *responses)))


def _is_about(data: bytes, certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    response = ocsp.load_der_ocsp_response(data)
    if response.serial_number != certificate.serial_number:
        return False
    asked = ocsp.OCSPRequestBuilder().add_certificate(certificate, issuer, response.hash_algorithm).build()
    return asked.issuer_key_hash == response.issuer_key_hash


def complete(item: EvidenceItem) -> bool:
    """Whether the item has the files without which no custodian accepts it."""
    vendor = needs.VENDORS.get(item.type)
    if vendor == "amd":
        with reading("an endorsement"):
            return (
                sum(len(certificates_in(each)) for each in needs.inner(item).endorsements if not looks_like_crl(each))
                >= 3
            )
    if vendor == "intel":
        return len(spans(item)) == len(INTEL_MEMBERS)
    return vendor is None or not all(map(looks_like_ocsp, item.endorsements))


def spans(item: EvidenceItem) -> list[Span]:
    """The dates of the item's endorsements."""
    vendor = needs.VENDORS.get(item.type)
    if vendor == "amd":
        return [
            span_of("amd-crl" if looks_like_crl(each) else "amd-key", each) for each in needs.inner(item).endorsements
        ]
    if vendor == "intel":
        members = json_in(item.endorsements[0])
        return [span_of(kind, item.endorsements[0]) for kind, part in INTEL_MEMBERS.items() if part[0] in members]
    return [
        span_of("nvidia-ocsp" if looks_like_ocsp(each) else "nvidia-rim", each) for each in item.endorsements if vendor
    ]
