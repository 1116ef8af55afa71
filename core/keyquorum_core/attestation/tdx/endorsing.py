"""Names the Intel files that a quote needs, and adds them to its evidence. Nothing is verified."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from keyquorum_core.attestation.evidence import (
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import (
    Endorser,
    unwrapped,
)
from keyquorum_core.attestation.formats.collateral_files import (
    INTEL_MEMBERS,
    ValidityPeriod,
    certificates_in,
    json_in,
    kind_of,
    reading,
    span_of,
)
from keyquorum_core.attestation.tdx.quote import TdxQuote, parse_quote
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import MalformedError, Reason

# The OID 1.2.840.113741.1.13.1.4 and its value of six bytes, in DER.
_FMSPC: Final = re.compile(re.escape(bytes.fromhex("060a2a864886f84d010d01040406")) + b"(.{6})", re.DOTALL)
# The OID 1.2.840.113741.1.13.1.1 and its value of sixteen bytes.
_PPID: Final = re.compile(re.escape(bytes.fromhex("060a2a864886f84d010d01010410")) + b"(.{16})", re.DOTALL)


def ppid_in(quote: TdxQuote) -> bytes:
    """The platform's identity for display on a worker, which lacks the library that verifies quotes."""
    with reading("the PCK certificate"):
        ppid = _PPID.search(certificates_in(quote.pck_chain)[0].tbs_certificate_bytes)
    return ppid[1] if ppid else b""


def intel_names(item: EvidenceItem) -> list[str]:
    with reading("the PCK certificate"):
        pck = certificates_in(parse_quote(unwrapped(item).evidence).pck_chain)[0]
        authority = "processor" if "Processor" in pck.issuer.rfc4514_string() else "platform"
        fmspc = _FMSPC.search(pck.tbs_certificate_bytes)
    if fmspc is None:
        raise MalformedError(Reason.MALFORMED, "the PCK certificate names no FMSPC")
    return [f"intel-tcb.{fmspc[1].hex()}", "intel-qe", f"intel-crl.{authority}", "intel-root-crl"]


def _endorsements(item: EvidenceItem, files: Mapping[str, bytes], now: int) -> tuple[bytes, ...]:
    own, *logs = item.endorsements
    members, newer = json_in(own).rest(), {}
    for name in files.keys() & intel_names(item):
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


def _complete(item: EvidenceItem) -> bool:
    return len(_spans(item)) == len(INTEL_MEMBERS)


def _spans(item: EvidenceItem) -> list[ValidityPeriod]:
    members = json_in(item.endorsements[0])
    return [span_of(kind, item.endorsements[0]) for kind, part in INTEL_MEMBERS.items() if part[0] in members]


ENDORSER: Final = Endorser("intel", _endorsements, _complete, _spans)
