"""Targets for collateral: the vendors' answers, the files, the bundles, and what workers say they need."""

from functools import cache, partial
from types import SimpleNamespace

from keyquorum.addons.collateral.vendors import Vendors
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem
from keyquorum_core.attestation.formats.collateral_files import reading, span_of
from keyquorum_core.attestation.nvidia.endorsing import rim_names
from keyquorum_core.attestation.sev_snp.endorsing import amd_names
from keyquorum_core.attestation.tdx.endorsing import intel_names
from keyquorum_core.collateral.bundle import Signers, open_bundle, sign_bundle
from keyquorum_core.crypto.signing import Identity, peek_payload, sign_many
from keyquorum_core.operators.bulletin import BULLETIN_TYPE
from tests.fuzz.target import Target, one_of
from tests.support.vendors import composite, intel_vendor, nvidia
from tests.support.vendors.vendor_services import appoint, pcs_answers

KINDS = ("intel-tcb", "intel-crl", "amd-key", "nvidia-rim", "nvidia-ocsp")
NAMES = {"nvidia-gpu": rim_names, "sev-snp": amd_names, "tdx": intel_names}
PCS = (f"intel-tcb.{intel_vendor.FMSPC.hex()}", "intel-qe", "intel-crl.platform")
signer = cache(Identity.generate)


def items():
    return EvidenceDocument.parse(composite.worker_document(list(NAMES), {"a": (0, bytes(32))}, gpus=((0,),))).items


def files():
    rim, key, intel = (each.endorsements[0] for each in items())
    return enumerate((intel, intel, key, rim, nvidia.ocsp_responses(nvidia.gpu().chain)[0]))


def named(kind, data):
    return list(NAMES[kind](EvidenceItem(kind, data, ())))


@cache
def answers():
    return dict(zip(PCS, pcs_answers(intel_vendor.intel_vendor().members(), "").values(), strict=False))


def answer(name, data):
    web = SimpleNamespace(ask=lambda *_: (data, answers()[name][1]))
    with reading("answer"):
        return Vendors(web, frozenset({intel_vendor.intel_vendor().fingerprint})).intel(name)


def bundle(data):
    return open_bundle(sign_many([signer()], BULLETIN_TYPE, data), Signers("demo", {"a": signer().public}, 1), 1000)


def bundles():
    made = sign_bundle("custodians", {}, appoint(signer(), [signer()], 1000), signer(), version=1, now=1000)
    return [peek_payload(made, BULLETIN_TYPE, "bundle")]


COLLATERAL = (
    one_of("collateral-file", [partial(span_of, each) for each in KINDS], files, 1 << 16),
    one_of(
        "collateral-needs",
        [partial(named, each) for each in NAMES],
        lambda: enumerate(each.evidence for each in items()),
    ),
    one_of(
        "collateral-answer",
        [partial(answer, each) for each in PCS],
        lambda: enumerate(body for body, _ in answers().values()),
    ),
    Target("collateral-bundle", bundle, bundles),
)
