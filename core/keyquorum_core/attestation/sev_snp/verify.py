"""Verifies that a SEV-SNP attestation report is genuine (AMD SEV-SNP firmware ABI, 56860, §7.3).

:func:`verify` makes these checks in this order, and refuses at the first one that fails:

1. form: exactly 1184 bytes, version 2–6, reserved fields zero, ECDSA P-384 with SHA-384    ``MALFORMED``
2. the report says that a VCEK or VLEK signed it                                            ``SIGNATURE``
3. the endorsements chain to a pinned root (:mod:`~keyquorum_core.attestation.sev_snp.certificates`)
                                                   ``MALFORMED``, ``ROOT_NOT_PINNED``, ``CHAIN``
4. the chain endorses the kind of key that the report names                                 ``CHAIN``
5. all three certificates are valid at ``now``                                 ``NOT_YET_VALID``, ``EXPIRED``
6. the signature over bytes 0x000 … 0x29f verifies; r and s have 72 bytes each, little-endian
                                                                                            ``SIGNATURE``
7. from version 3: the CPU's family and model belong to the certificate's product           ``CHAIN``
8. VCEK: the chip id is not zero, and equals the certificate's hwID                         ``CHIP_ID``
9. all eight bytes of the reported TCB equal the certificate's                              ``TCB``
10. AMD's revocation lists, if any are given, are genuine and current, and do not list these certificates
    (:mod:`~keyquorum_core.attestation.sev_snp.revocation`)                      that module's reasons

:mod:`~keyquorum_core.attestation.sev_snp.appraisal` decides whether a genuine report is acceptable.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.sev_snp.bits import GUEST_POLICY, PLATFORM_INFO, POLICY_FLAGS, names_of
from keyquorum_core.attestation.sev_snp.certificates import ChipEndorsement, SigningKey, verify_endorsements
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.sev_snp.report import CHIP_ID_BYTES, SnpReport, parse_report, read_report
from keyquorum_core.attestation.sev_snp.revocation import SnpRevocation, looks_like_crl, verify_crls
from keyquorum_core.errors import Reason, RefusedError

__all__ = ["SnpReport", "VerifiedReport", "parse_report", "read_report", "verify"]


@dataclass(frozen=True, slots=True)
class VerifiedReport:
    """A genuine report, with the facts from its endorsements."""

    report: SnpReport
    endorsement: ChipEndorsement
    revocation: SnpRevocation

    @property
    def product(self) -> Product:
        return self.endorsement.product

    @property
    def hardware(self) -> HardwareId:
        """What AMD's certificate names: the chip, or the provider and region to which AMD gave the VLEK."""
        if self.report.shared_host:  # an extracted VLEK could claim the chip id of another machine
            return HardwareId("sev-snp-vlek", self.endorsement.csp_id)
        return HardwareId("sev-snp", self.report.chip_id.hex())

    @property
    def not_after(self) -> int:
        """Unix seconds: the last second in which all certificates and revocation lists are valid."""
        ends = [window.not_after for window in self.endorsement.validity]
        return min(ends + [self.revocation.not_after] * bool(self.revocation.issuers))

    @property
    def not_before(self) -> int:
        return max(window.not_before for window in self.endorsement.validity)

    def tcbs(self) -> dict[str, dict[str, int]]:
        """The reported, committed, launch and current TCB, each by component."""
        read = self.product.components
        return {
            "reported": read(self.report.reported_tcb),
            "committed": read(self.report.committed_tcb),
            "launch": read(self.report.launch_tcb),
            "current": read(self.report.current_tcb),
        }

    def claims(self) -> dict[str, object]:
        """What the report says, for people and ``--json``."""
        report = self.report
        return {
            "report_version": report.version,
            "product": str(self.product),
            "signing_key": str(self.endorsement.signing_key),
            "csp_id": self.endorsement.csp_id,
            "root": self.endorsement.root,
            "development": self.endorsement.development,
            "debug": report.debug_allowed,
            "migration_agent": report.migration_agent_allowed,
            "policy": f"{report.policy:#x}",
            "policy_bits": names_of(report.policy & POLICY_FLAGS, GUEST_POLICY),
            "platform_info": f"{report.platform_info:#x}",
            "platform_info_bits": names_of(report.platform_info, PLATFORM_INFO),
            "launch_mitigations": f"{report.launch_mitigations:#x}",
            "current_mitigations": f"{report.current_mitigations:#x}",
            "vmpl": report.vmpl,
            "guest_svn": report.guest_svn,
            "measurement": report.measurement.hex(),
            "report_data": report.report_data.hex(),
            "host_data": report.host_data.hex(),
            "id_key_digest": report.id_key_digest.hex(),
            "author_key_digest": report.author_key_digest.hex(),
            "report_id": report.report_id.hex(),
            "chip_id": "" if report.chip_id_masked else report.chip_id.hex(),
            "shared_host": report.shared_host,
            "tcb": self.tcbs(),
            "revocation_lists": list(self.revocation.issuers),
        }


def verify(report: bytes, endorsements: Sequence[bytes], *, pinned_roots: Collection[str], now: int) -> VerifiedReport:
    """Verify a raw report with its endorsements at ``now`` (unix seconds).

    The endorsements are a VCEK or VLEK, an ASK and an ARK, and optionally CRLs, all in DER or PEM.

    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    parsed = parse_report(report)
    if parsed.signing_key is None or (parsed.signing_key is SigningKey.VCEK and parsed.chip_key_masked):
        raise RefusedError(
            Reason.SIGNATURE,
            "the report says that neither a VCEK nor a VLEK signed it",
            expected="a VCEK that is not masked, or a VLEK",
            actual="masked VCEK" if parsed.signing_key else "none",
        )
    crls = [each for each in endorsements if looks_like_crl(each)]
    endorsement = verify_endorsements([each for each in endorsements if not looks_like_crl(each)], pinned_roots)
    if endorsement.signing_key is not parsed.signing_key:
        raise RefusedError(
            Reason.CHAIN,
            "the endorsements are for a different kind of key than the report names",
            expected=parsed.signing_key,
            actual=endorsement.signing_key,
        )
    endorsement.check_validity(now)
    try:
        endorsement.public_key.verify(encode_dss_signature(*parsed.signature), parsed.signed, ec.ECDSA(hashes.SHA384()))
    except (InvalidSignature, ValueError):
        raise RefusedError(
            Reason.SIGNATURE,
            f"the report's signature does not verify with the {endorsement.signing_key}",
            next_step="check that the endorsements belong to this chip and to its reported TCB",
        ) from None
    _check_endorsed(parsed, endorsement)
    return VerifiedReport(parsed, endorsement, verify_crls(crls, endorsement.authorities, now))


def _check_endorsed(report: SnpReport, endorsement: ChipEndorsement) -> None:
    """Checks 7 to 9: the report and the certificate of its signing key must describe the same chip at the same TCB."""
    product = endorsement.product
    if report.cpuid is not None and Product.from_cpuid(report.cpuid[0], report.cpuid[1]) is not product:
        raise RefusedError(
            Reason.CHAIN,
            "the report's CPU and the certificate belong to different products",
            expected=product,
            actual=f"family {report.cpuid[0]:#x}, model {report.cpuid[1]:#x}",
        )
    if endorsement.signing_key is SigningKey.VCEK:
        endorsed = endorsement.hardware_id.ljust(CHIP_ID_BYTES, b"\0")
        if report.chip_id_masked or not hmac.compare_digest(endorsed, report.chip_id):
            raise RefusedError(
                Reason.CHIP_ID,
                "the report's chip id is not the hwID of the VCEK",
                expected=endorsement.hardware_id.hex(),
                actual="all zero" if report.chip_id_masked else report.chip_id.hex(),
            )
    if report.reported_tcb != endorsement.tcb:
        raise RefusedError(
            Reason.TCB,
            f"the reported TCB is not the one for which the {endorsement.signing_key} was derived",
            expected=f"{product.components(endorsement.tcb)}",
            actual=f"{product.components(report.reported_tcb)}",
        )
