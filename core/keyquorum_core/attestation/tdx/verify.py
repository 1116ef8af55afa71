"""Verifies that a TDX quote is genuine, with the library ``dcap-qvl`` (Intel DCAP; quote versions 4 and 5;
docs/spec/evidence-tdx.md).

:func:`verify` makes these checks in this order, and refuses at the first one that fails:

1. form of the quote: exactly one TDX quote, in which every byte has a meaning  ``MALFORMED``, ``EVIDENCE_TYPE``
2. form of the PCK chain in the quote, and of the collateral                             ``MALFORMED``, ``CHAIN``
3. the root of the PCK chain is pinned, and is the root of every issuer chain   ``ROOT_NOT_PINNED``, ``CHAIN``
4. the library checks, with that root, the CRLs and ``now``:
   a. the chains of TCB info, QE identity and PCK   ``CHAIN``, ``REVOKED``, ``EXPIRED``, ``NOT_YET_VALID``
   b. signatures and validity of TCB info and QE identity        ``SIGNATURE``, ``EXPIRED``, ``NOT_YET_VALID``
   c. the PCK signed the QE report, which names the attestation key, which signed the quote     ``SIGNATURE``
   d. the QE matches the QE identity, and cannot be debugged                          ``PROVENANCE``, ``TCB``
   e. the collateral is for this platform (FMSPC) and for TDX                                       ``CHAIN``
   f. the launch TCB and the current TCB match a TCB level that is not revoked            ``TCB``, ``REVOKED``
   g. the TDX module is Intel's, and has the attributes in the TCB info                        ``PROVENANCE``
   h. attributes of the TD, as in appraisal       ``DEBUG_ENABLED``, ``MEASUREMENT``, ``PROVENANCE``, …
5. the library used the pinned root, and read the same values from the quote as this module
                                                                                       ``CHAIN``, ``MALFORMED``
6. all collateral and certificates are valid at ``now``                       ``EXPIRED``, ``NOT_YET_VALID``

The quote is already proven genuine when checks 4f and 4h are made. If one of them fails, the error's details contain
``verified`` = ``true``: the quote is genuine, but not acceptable. All other checks of whether a genuine quote is
acceptable are in :mod:`~keyquorum_core.attestation.tdx.appraisal`. It also repeats check 4h, so that the result does
not depend on the library's defaults.

The library contains the certificate of Intel's root. Any other pinned root is a development root.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass
from typing import Any

import dcap_qvl  # type: ignore[import-untyped, unused-ignore]

from keyquorum_core.attestation.roots import INTEL_ROOTS
from keyquorum_core.attestation.tdx.collateral import ChainRoot, Collateral, parse_collateral, parse_pck_chain
from keyquorum_core.attestation.tdx.levels import find_levels
from keyquorum_core.attestation.tdx.quote import TD_ATTRIBUTES, TdxQuote, parse_quote
from keyquorum_core.encoding.names import within
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.times import between, moment

__all__ = ["PPID_BYTES", "TdxQuote", "VerifiedTdxQuote", "check_attributes", "claimed_ppid", "parse_quote", "verify"]

PPID_BYTES = 16

_UNDER_DEBUG = 0xFF  # TUD, "TD under debug": a TD with any of these bits is untrusted
_KNOWN = sum(TD_ATTRIBUTES.values()) | 0x7F << 16  # bits 16 … 22 are defined, and the library accepts all of them
_VERIFIED = {"verified": "true"}

# The library's messages, with the reason code for each, and whether the quote is genuine. The first match counts. A
# message without a match becomes CHAIN.
_REASONS: tuple[tuple[str, Reason, bool], ...] = (
    ("TCB status is invalid: Revoked", Reason.REVOKED, True),
    ("No matching TCB level", Reason.TCB, True),
    ("No TDX module identity", Reason.TCB, True),
    ("below minimum required from TDX module", Reason.TCB, True),
    ("CertRevoked", Reason.REVOKED, False),
    ("CertExpired", Reason.EXPIRED, False),
    ("CrlExpired", Reason.EXPIRED, False),
    ("TCBInfo expired", Reason.EXPIRED, False),
    ("QE Identity expired", Reason.EXPIRED, False),
    ("CertNotValidYet", Reason.NOT_YET_VALID, False),
    ("issue date is in the future", Reason.NOT_YET_VALID, False),
    ("Signature is invalid for", Reason.SIGNATURE, False),
    ("QE report hash mismatch", Reason.SIGNATURE, False),
    ("ISV enclave report signature is invalid", Reason.SIGNATURE, False),
    ("QE ISVSVN", Reason.TCB, False),
    ("No TCB levels found in QE Identity", Reason.TCB, False),
    ("Unrecognized TCB status", Reason.TCB, False),
    ("QE report validation failed", Reason.PROVENANCE, False),
    ("QE MRSIGNER mismatch", Reason.PROVENANCE, False),
    ("QE ISVPRODID mismatch", Reason.PROVENANCE, False),
    ("QE MISCSELECT mismatch", Reason.PROVENANCE, False),
    ("QE ATTRIBUTES mismatch", Reason.PROVENANCE, False),
    ("TDX module identity check", Reason.PROVENANCE, False),
    ("Failed to verify certificate chain", Reason.CHAIN, False),
    ("Signature", Reason.CHAIN, False),
    ("Failed to decode", Reason.MALFORMED, False),
    ("Failed to parse", Reason.MALFORMED, False),
)
_ABOUT_THE_MACHINE = (Reason.REVOKED, Reason.TCB, Reason.PROVENANCE)
_ABOUT_ATTRIBUTES = (
    "Debug mode is enabled",
    "TD profiling is enabled",
    "Reserved bits in TD attributes",
    "TD migration is enabled",
    "SERVTD_EXT is enabled",
    "SEPT_VE_DISABLE is not enabled",
    "Invalid MR service TD",
)


@dataclass(frozen=True, slots=True)
class VerifiedTdxQuote:
    """A genuine quote, with the facts from its collateral and certificates."""

    quote: TdxQuote
    tcb_status: str
    """Intel's name for the combined status of the launch TCB, the TDX module and the QE. ``UpToDate`` is the best."""
    current_tcb_status: str
    """The same for the current TCB. Empty in a TD 1.0 body."""
    qe_status: str
    advisory_ids: tuple[str, ...]
    """All advisories for the matched TCB levels (launch, current and QE), sorted."""
    tcb_evaluation_data_number: int
    """The lower number of TCB info and QE identity."""
    ppid: bytes
    """The platform's identity in the PCK certificate, 16 bytes."""
    fmspc: bytes
    root: str
    """SHA-256 of the root's SubjectPublicKeyInfo, hex."""
    development: bool
    """The root is not Intel's."""
    collateral_issued_at: int
    """Unix seconds, as :attr:`~keyquorum_core.attestation.tdx.collateral.Collateral.issued_at`."""
    not_before: int
    not_after: int
    """Unix seconds: the time in which all certificates, CRLs, TCB info and QE identity are valid."""

    def claims(self) -> dict[str, object]:
        """What the quote says, for people and ``--json``."""
        return quote_claims(self.quote) | {
            "root": self.root,
            "development": self.development,
            "tcb_status": self.tcb_status,
            "current_tcb_status": self.current_tcb_status,
            "qe_status": self.qe_status,
            "advisory_ids": list(self.advisory_ids),
            "tcb_evaluation_data_number": self.tcb_evaluation_data_number,
            "ppid": self.ppid.hex(),
            "fmspc": self.fmspc.hex(),
            "collateral_issued_at": self.collateral_issued_at,
            "collateral_not_after": self.not_after,
        }


def quote_claims(quote: TdxQuote) -> dict[str, object]:
    """The claims that are in the quote itself."""
    return {
        "quote_version": quote.version,
        "body_type": quote.body_type,
        "debug": bool(quote.attributes & _UNDER_DEBUG),
        "td_attributes": f"{quote.attributes:#x}",
        "td_attribute_names": list(quote.names_of_attributes()),
        "xfam": quote.xfam.hex(),
        "tee_tcb_svn": quote.tee_tcb_svn.hex(),
        "mrseam": quote.mrseam.hex(),
        "measurement": quote.mrtd.hex(),
        "mrconfigid": quote.mrconfigid.hex(),
        "mrowner": quote.mrowner.hex(),
        "mrownerconfig": quote.mrownerconfig.hex(),
        **{f"rtmr{index}": value.hex() for index, value in enumerate(quote.rtmrs)},
        "report_data": quote.report_data.hex(),
    }


def verify(
    quote: bytes, collateral: bytes, *, pinned_roots: Collection[str], now: int, allow_sept_ve: bool = False
) -> VerifiedTdxQuote:
    """Verify a raw quote with its collateral (JSON) at ``now`` (unix seconds).

    ``pinned_roots`` are SHA-256 digests of SubjectPublicKeyInfo in lower-case hex. With ``allow_sept_ve``, check 4h
    does not require SEPT_VE_DISABLE.
    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    within(now, "moment of verification")
    parsed = parse_quote(quote)
    chain = parse_pck_chain(parsed.pck_chain)
    if chain.root not in pinned_roots:
        raise RefusedError(
            Reason.ROOT_NOT_PINNED,
            "the quote chains to a root that is not pinned",
            expected=", ".join(sorted(pinned_roots)) or "no root is pinned",
            actual=chain.root,
        )
    endorsed = parse_collateral(collateral)
    if endorsed.roots != {chain.root}:
        raise RefusedError(
            Reason.CHAIN,
            "the collateral and the quote chain to different roots",
            expected=chain.root,
            actual=", ".join(sorted(endorsed.roots)),
        )
    if endorsed.pck_chain not in (b"", parsed.pck_chain):
        raise RefusedError(Reason.CHAIN, "the collateral and the quote contain different PCK chains")
    if allow_sept_ve and not parsed.attributes & TD_ATTRIBUTES["SEPT_VE_DISABLE"]:
        verified = _verify_with_sept_ve(parsed, endorsed, chain, now)
    else:
        verified = _verified(parsed, endorsed, chain, _verify_natively(parsed, endorsed, chain, now))
    if now > verified.not_after or now < verified.not_before:
        early = now < verified.not_before
        raise RefusedError(
            Reason.NOT_YET_VALID if early else Reason.EXPIRED,
            f"the collateral or a certificate {'is not valid yet' if early else 'has expired'}",
            expected=f"a time {between(verified.not_before, verified.not_after)}",
            actual=moment(now),
            next_step="" if early else "fetch new collateral",
        )
    return verified


def check_attributes(quote: TdxQuote, *, allow_sept_ve: bool = False) -> None:
    """Check 4h, independently of the library: the TD's ``TDATTRIBUTES``. Raises :class:`RefusedError`."""
    attributes = quote.attributes
    shown = f"{attributes:#x}"
    if attributes & _UNDER_DEBUG:
        raise RefusedError(
            Reason.DEBUG_ENABLED,
            "the host can debug or profile the TD",
            expected="TDATTRIBUTES bits 0 … 7 zero",
            actual=shown,
            details=_VERIFIED,
        )
    if unknown := [f"bit {bit}" for bit in range(64) if attributes & ~_KNOWN & 1 << bit]:
        raise RefusedError(
            Reason.UNSUPPORTED,
            f"the TD has unknown attributes: {', '.join(unknown)}",
            expected="reserved bits zero",
            actual=shown,
            details=_VERIFIED,
        )
    if not allow_sept_ve and not attributes & TD_ATTRIBUTES["SEPT_VE_DISABLE"]:
        raise RefusedError(
            Reason.MEASUREMENT,
            "SEPT_VE_DISABLE is off, so the host can remove pages from the TD and cause exceptions in it",
            expected="TDATTRIBUTES bit 28 one",
            actual=shown,
            next_step="if a paravisor handles them, as on Azure, set allow_sept_ve in the reference values",
            details=_VERIFIED,
        )
    if attributes & (TD_ATTRIBUTES["MIGRATABLE"] | TD_ATTRIBUTES["SERVTD_EXT"]):
        raise RefusedError(
            Reason.PROVENANCE,
            "the TD can migrate or has a service TD, so it can leave the platform in its quote",
            expected="TDATTRIBUTES bits 17 and 29 zero",
            actual=shown,
            details=_VERIFIED,
        )
    if any(quote.mrservicetd):
        raise RefusedError(
            Reason.PROVENANCE,
            "the TD has a service TD, which can migrate it away from the platform in its quote",
            expected="MRSERVICETD zero",
            actual=f"MRSERVICETD {quote.mrservicetd.hex()}",
            next_step="ask the host to start the TD without a service TD",
            details=_VERIFIED,
        )


def _verify_natively(quote: TdxQuote, collateral: Collateral, chain: ChainRoot, now: int) -> Mapping[str, Any]:
    """Check 4. Returns the library's claims."""
    own = () if chain.root in INTEL_ROOTS else (chain.root_der,)
    verifier = _native(lambda: dcap_qvl.QuoteVerifier(*own))
    policy = _native(lambda: dcap_qvl.QuotePolicy.claims_only(now))
    try:
        claims: Mapping[str, Any] = json.loads(
            _native(lambda: verifier.verify_with_policy(quote.raw, collateral.native, now, policy)).to_json()
        )
        return claims
    except ValueError:
        pass
    # The error above names only the outermost failure.
    raise _refusal(_objection(quote, collateral, chain, now), quote, collateral)


def _objection(quote: TdxQuote, collateral: Collateral, chain: ChainRoot, now: int) -> str:
    """Why the library refuses a quote, with all causes."""
    try:
        if chain.root in INTEL_ROOTS:
            _native(lambda: dcap_qvl.verify(quote.raw, collateral.native, now))
        else:
            _native(lambda: dcap_qvl.verify_with_root_ca(quote.raw, collateral.native, chain.root_der, now))
    except ValueError as error:
        return str(error)
    return "the library gave two different results"


def _verify_with_sept_ve(quote: TdxQuote, collateral: Collateral, chain: ChainRoot, now: int) -> VerifiedTdxQuote:
    """Check 4 for a TD without SEPT_VE_DISABLE, which the library cannot be told to accept.

    The library checks the attributes last, so exactly this objection means that checks 4a to 4g passed. Its version is
    pinned, and tests/unit/attestation/test_tdx_sept_ve.py proves the order. The whole text is compared, because other
    objections can quote the evidence.
    """
    objection = _objection(quote, collateral, chain, now)
    if objection.partition("\n\nStack backtrace")[0] != "Verification failed: SEPT_VE_DISABLE is not enabled":
        raise _refusal(objection, quote, collateral)
    check_attributes(quote, allow_sept_ve=True)
    levels = find_levels(collateral.native, quote.pck_chain, quote.tee_tcb_svn, quote.current_tcb_svn, quote.qe_svn)
    return VerifiedTdxQuote(
        quote=quote,
        root=chain.root,
        development=chain.root not in INTEL_ROOTS,
        collateral_issued_at=collateral.issued_at,
        **asdict(levels),
    )


def claimed_ppid(quote: TdxQuote) -> bytes:
    """The PPID in the quote's PCK certificate, NOT VERIFIED. Raises :class:`MalformedError`."""
    try:
        return bytes(_native(lambda: dcap_qvl.parse_pck_extension_from_pem(quote.pck_chain)).ppid)
    except ValueError:
        raise MalformedError(Reason.MALFORMED, "the quote's PCK certificate cannot be read") from None


def _native(call: Callable[[], Any]) -> Any:
    """Call the library. A panic in it is not an :class:`Exception`, and would otherwise end the process."""
    try:
        return call()
    except BaseException as error:
        if type(error).__name__ != "PanicException":
            raise
        raise MalformedError(
            Reason.MALFORMED, "the quote or its collateral cannot be read", actual="a panic in the verifying library"
        ) from None


def _refusal(text: str, quote: TdxQuote, collateral: Collateral) -> KeyquorumError:
    if text.removeprefix("Verification failed: ").startswith(_ABOUT_ATTRIBUTES):
        try:
            check_attributes(quote, allow_sept_ve="SEPT_VE_DISABLE" not in text)
        except RefusedError as error:
            return error
        return RefusedError(
            Reason.UNSUPPORTED, "the library refuses the TD's attributes", actual=f"{quote.attributes:#x}"
        )
    _, reason, verified = next((each for each in _REASONS if each[0] in text), ("", Reason.CHAIN, False))
    # The library quotes a document before it checks the signature. A forged one could choose the reason.
    if reason in _ABOUT_THE_MACHINE and not collateral.is_signed():
        reason, verified = Reason.SIGNATURE, False
    said = " ".join(text.removeprefix("Verification failed: ").split("Stack backtrace")[0].split())[:300]
    kind = MalformedError if reason is Reason.MALFORMED else RefusedError
    return kind(
        reason,
        "the quote is genuine, but its TCB is not acceptable" if verified else "the quote does not verify",
        expected="a quote and collateral that verify",
        actual=said,
        details=_VERIFIED if verified else {},
    )


def _verified(quote: TdxQuote, collateral: Collateral, chain: ChainRoot, claims: Mapping[str, Any]) -> VerifiedTdxQuote:
    """Check 5. Returns the quote with the library's claims."""
    try:
        body = claims["report"][{2: "TD10", 3: "TD15", 4: "TD15Ex"}[quote.body_type]]
        platform, qe = claims["platform"], claims["qe"]
        current = platform["current_tcb_level"]
        verified = VerifiedTdxQuote(
            quote=quote,
            tcb_status=str(claims["tcb"]["status"]),
            current_tcb_status=str(current["tcbStatus"]) if current is not None else "",
            qe_status=str(qe["tcb_level"]["tcbStatus"]),
            advisory_ids=tuple(
                sorted({*claims["tcb"]["advisory_ids"], *(current["advisoryIDs"] if current is not None else ())})
            ),
            tcb_evaluation_data_number=int(claims["tcb"]["eval_data_number"]),
            ppid=bytes(platform["pck"]["ppid"]),
            fmspc=bytes(platform["pck"]["fmspc"]),
            root=chain.root,
            development=chain.root not in INTEL_ROOTS,
            collateral_issued_at=collateral.issued_at,
            not_before=int(claims["latest_issue_date"]),
            not_after=int(claims["earliest_expiration_date"]),
        )
        used_root = bytes(platform["root_key_id"])
        same = _same_quote(quote, body)
    except (KeyError, TypeError, ValueError) as error:
        raise UnavailableError(
            Reason.INTERNAL, "the result of dcap-qvl has an unknown form", actual=type(error).__name__
        ) from None
    if not hmac.compare_digest(used_root, chain.root_key_id):
        raise RefusedError(
            Reason.CHAIN, "the library verified the quote with another root", expected=chain.root_key_id.hex()
        )
    if not same or (len(verified.current_tcb_status) > 0) != (quote.body_type > 2):
        raise MalformedError(Reason.MALFORMED, "TDX quote: the verifying library reads other values from it")
    return verified


def _same_quote(quote: TdxQuote, body: Mapping[str, Any]) -> bool:
    """Whether the library and this module's parser read the same values, for all fields that appraisal uses."""
    for _ in range(quote.body_type - 2):  # a newer body contains the older one
        body = body["base"]
    expected = {
        "td_attributes": quote.attributes.to_bytes(8, "little"),
        "mr_td": quote.mrtd,
        "mr_config_id": quote.mrconfigid,
        "report_data": quote.report_data,
        **{f"rt_mr{index}": value for index, value in enumerate(quote.rtmrs)},
    }
    return all(body[name] == value.hex() for name, value in expected.items())
