"""Names the AMD files that a report needs, and adds them to its evidence. Nothing is verified."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from keyquorum_core.attestation.evidence import (
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import (
    Endorser,
    unwrapped,
)
from keyquorum_core.attestation.formats.collateral_files import (
    ValidityPeriod,
    certificates_in,
    reading,
    span_of,
)
from keyquorum_core.attestation.sev_snp.certificates import SigningKey
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.sev_snp.report import parse_report
from keyquorum_core.attestation.sev_snp.revocation import looks_like_crl
from keyquorum_core.attestation.sev_snp.selection import select_endorsements
from keyquorum_core.errors import MalformedError


def amd_names(item: EvidenceItem) -> Iterator[list[str]]:
    """Chain, VCEK and CRL, for each product that the chip can be. Reports of version 2 do not name theirs.

    A VLEK is not listed: AMD gives it only to the provider, whose host passes it on.
    """
    bare = unwrapped(replace(item, endorsements=()))
    report = parse_report(bare.evidence)
    named = None if report.cpuid is None else Product.from_cpuid(*report.cpuid[:2])
    issuers = ""
    for file in unwrapped(item).endorsements:
        with suppress(MalformedError), reading("a certificate"):
            issuers += certificates_in(file)[0].issuer.rfc4514_string()
    key = "vlek" if report.signing_key is SigningKey.VLEK else "vcek"
    for product in [named] if named else [each for each in Product if each in issuers] or list(Product):
        chip = f"amd-key.{product}.{report.chip_id[: product.hardware_id_bytes].hex()}.{report.reported_tcb.hex()}"
        own = [chip] if key == "vcek" and not report.chip_id_masked and not bare.endorsements else []
        yield [f"amd-chain.{product}.{key}", *own, f"amd-crl.{product}.{key}"]


def _endorsements(item: EvidenceItem, files: Mapping[str, bytes], now: int) -> tuple[bytes, ...]:
    added = [files[name] for names in amd_names(item) for name in names if name in files]
    own = unwrapped(item)
    found = select_endorsements(own.evidence, (*own.endorsements, *added), now)
    return found[len(own.endorsements) - len(item.endorsements) :]  # Azure's VCEK stays in the evidence


def _complete(item: EvidenceItem) -> bool:
    with reading("an endorsement"):
        files = [each for each in unwrapped(item).endorsements if not looks_like_crl(each)]
        return sum(len(certificates_in(each)) for each in files) >= 3


def _spans(item: EvidenceItem) -> list[ValidityPeriod]:
    return [span_of("amd-crl" if looks_like_crl(each) else "amd-key", each) for each in unwrapped(item).endorsements]


ENDORSER: Final = Endorser("amd", _endorsements, _complete, _spans)
