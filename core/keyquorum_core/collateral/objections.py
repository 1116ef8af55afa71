"""Finds the vendors' revocations that a worker's host left out of its evidence.

A vendor's old list stays valid for weeks after a new one revokes the machine.
A custodian compares evidence that it has already accepted with its own bundle. This can only refuse, and only because
of something that the vendor signed. Any other fault of a file is ignored, so a stolen signing key cannot put workers
into quarantine. Each file is judged separately, so a host cannot hide one behind another error.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from keyquorum_core.attestation.evidence import NVIDIA_GPU, EvidenceDocument, EvidenceItem
from keyquorum_core.attestation.findings import require
from keyquorum_core.attestation.nvidia.certificates import verify_device
from keyquorum_core.attestation.nvidia.ocsp import verify_revocation
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.reference import ReferenceValues
from keyquorum_core.attestation.sev_snp.certificates import verify_endorsements
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.attestation.sev_snp.revocation import looks_like_crl, verify_crls
from keyquorum_core.attestation.tdx.reference import TdxReferenceValues
from keyquorum_core.collateral.bundle import Bundle
from keyquorum_core.collateral.endorsing import endorse
from keyquorum_core.collateral.needs import device_chains, inner, ocsp_names
from keyquorum_core.errors import KeyquorumError, Reason

__all__ = ["check_against", "max_ages"]


def max_ages(reference: ReferenceValues) -> dict[str, int]:
    """How old the reference values allow each kind of file to be, in seconds."""
    ages: dict[str, int] = {}
    for section in (*(each.hardware for each in reference.azure.values()), reference.sev_snp, reference.tdx):
        if isinstance(section, SnpReferenceValues):
            ages["amd-crl"] = min(section.max_revocation_age, ages.get("amd-crl", section.max_revocation_age))
        elif section is not None:
            age = min(section.max_collateral_age, ages.get("intel-tcb", section.max_collateral_age))
            ages |= dict.fromkeys(("intel-tcb", "intel-qe", "intel-crl"), age)
    if reference.nvidia_gpu is not None:
        ages["nvidia-ocsp"] = reference.nvidia_gpu.max_revocation_age
    return ages


@contextmanager
def _only_the_vendors_word() -> Iterator[None]:
    try:
        yield
    except KeyquorumError as error:
        if error.reason in (Reason.REVOKED, Reason.TCB):
            error.details["source"] = "this custodian's collateral"
            raise


def check_against(bundle: Bundle, accepted: bytes, reference: ReferenceValues, now: int) -> None:
    """Checks an evidence document that was ``accepted``. Raises :class:`RefusedError` (``REVOKED``, ``TCB``)."""
    sections = {"sev-snp": reference.sev_snp, "tdx": reference.tdx, NVIDIA_GPU: reference.nvidia_gpu}
    sections |= {kind: each.hardware for kind, each in reference.azure.items()}
    for item in EvidenceDocument.parse(accepted).items:
        match sections.get(item.type):
            case SnpReferenceValues() as snp:
                _check_chip(item, bundle, snp)
            case TdxReferenceValues() as tdx:
                _check_platform(item, bundle.current(now), tdx, now)
            case NvidiaReferenceValues() as nvidia:
                _check_devices(item, bundle.files, nvidia, now)


def _check_chip(item: EvidenceItem, bundle: Bundle, reference: SnpReferenceValues) -> None:
    certificates = [each for each in inner(item).endorsements if not looks_like_crl(each)]
    authorities = verify_endorsements(certificates, reference.pinned_roots).authorities
    for name, span in bundle.spans.items():
        if span.kind == "amd-crl":
            with _only_the_vendors_word():  # a revocation outlives its list
                verify_crls([bundle.files[name]], authorities, span.issued_at)


def _check_platform(item: EvidenceItem, files: Mapping[str, bytes], reference: TdxReferenceValues, now: int) -> None:
    from keyquorum_core.attestation.tdx.appraisal import evaluate  # only TDX needs dcap-qvl
    from keyquorum_core.attestation.tdx.verify import verify

    with _only_the_vendors_word():
        if (newer := endorse(item, files, now)) != item:
            quote, collateral, roots = inner(item).evidence, newer.endorsements[0], reference.pinned_roots
            verified = verify(quote, collateral, pinned_roots=roots, now=now, allow_sept_ve=reference.allow_sept_ve)
            for each in evaluate(verified, reference, now=now)[0]:
                with _only_the_vendors_word():
                    require([each])


def _check_devices(item: EvidenceItem, files: Mapping[str, bytes], reference: NvidiaReferenceValues, now: int) -> None:
    from keyquorum_core.attestation.nvidia.rim import looks_like_rim, verify_rim  # only GPUs need the XML library

    chains = [verify_device(each, reference.pinned_roots).chain for each in device_chains(item)]
    rims = filter(looks_like_rim, item.endorsements)
    chains += [verify_rim(each, pinned_roots=reference.pinned_rim_roots, now=now).chain for each in rims]
    for chain in chains:
        for name in files.keys() & ocsp_names(each.x509 for each in chain):
            with _only_the_vendors_word():
                verify_revocation([files[name]], [chain], now=now)
