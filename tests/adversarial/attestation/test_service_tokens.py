"""The token of an attestation service is required in addition to the evidence, and never replaces it."""

import json
from dataclasses import replace

import pytest

from keyquorum_core.attestation.azure.hcl import parse_hcl
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem
from keyquorum_core.attestation.services import AttestationService
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_custodian.config import load_config, render_config
from tests.support import vendor
from tests.support.machines import soft_tpm
from tests.support.scenes.gate import evidence_refused, gates
from tests.support.vendors import azure, clouds, nvidia, nvswitch
from tests.support.vendors.clouds import BINDING, NOW, appraised, service_json, token


def report(**changes):
    chip = vendor.development_chip()
    return EvidenceItem(
        "sev-snp", chip.sign_report(BINDING.report_data, vendor.MEASUREMENT, **changes), chip.endorsements
    )


def tokens(*texts):
    return EvidenceItem("service-tokens", json.dumps(texts).encode(), ())


def required(*items, **service):
    return appraised(*items, services=[AttestationService.parse(service_json(**service))])


@pytest.mark.parametrize("alg", ["RS256", "PS384", "ES256"])
def test_the_appraisal_ends_with_the_token(alg):
    appraisal = required(report(), tokens(token(iss="another"), token(alg=alg)))
    assert (appraisal.types, appraisal.not_after) == (("sev-snp",), NOW + 99)


@pytest.mark.parametrize(
    ("reason", "changes"),
    [
        ("EVIDENCE_TYPE", {"iss": "another"}),
        ("EVIDENCE_TYPE", {"tee": None}),
        ("SIGNATURE", {"alg": "ES256", "key": soft_tpm.soft_key("p256", 9)}),
        *(("SIGNATURE", {"header": {"alg": each}}) for each in ("none", "HS256", "PS256", "ES256")),
        ("MALFORMED", {"header": {"crit": ["b64"]}}),
        *(("EXPIRED", {"exp": each}) for each in (NOW, None, "never", float("inf"), float("nan"))),
        ("NOT_YET_VALID", {"nbf": NOW + 61}),
        ("BINDING", {"data": bytes(64)}),
        ("BINDING", {"image": "00" * 48}),
        *(("POLICY", {"debug": each}) for each in (True, 0, None)),
    ],
)
def test_a_wrong_token(reason, changes):
    with pytest.raises(KeyquorumError, match=f"^{reason}"):
        required(report(), tokens(token(**changes)))


def test_a_token_replaces_nothing_and_cannot_be_avoided():
    gpus = EvidenceItem("nvidia-gpu", nvidia.evidence(0, nonce=BINDING.gpu_nonce), nvswitch.rims()[:2])
    for words, items in (
        ("DEBUG_ENABLED", [report(policy=0xB0000)]),
        ("required type", []),
        ("alone is not enough", [gpus]),
        ("accepts only evidence", [clouds.nitro_tpm()]),
    ):
        with pytest.raises(KeyquorumError, match=words):
            required(*items, tokens(token()))
    with pytest.raises(KeyquorumError, match="token of second"):
        appraised(
            report(),
            tokens(token()),
            services=[AttestationService.parse(service_json(issuer=x)) for x in (clouds.ISSUER, "second")],
        )


def test_on_azure_the_token_is_about_the_paravisors_report():
    signed = parse_hcl(azure.SNP, azure.hcl(azure.SNP, BINDING.report_data)[0]).report_data
    assert (
        required(azure.item(azure.SNP, BINDING.report_data), tokens(token(signed)), evidence=azure.SNP).region == "CH"
    )


@pytest.mark.slow
def test_a_custodian_that_starts_to_require_a_token_forgets_its_appraisals(tmp_path):
    with gates(tmp_path) as (committee, clock):
        plain = committee.evidence(RecipientKey.generate(), Identity.generate())
        committee.nodes["ch-1"].gate.release(committee.worker_request(plain))
        committee.nodes.pop("ch-1").close()
        folder = committee.directory("ch-1")
        config = replace(load_config(folder), attestation_services=(AttestationService.parse(service_json()),))
        (folder / "custodian.toml").write_text(render_config(config))
        assert load_config(folder) == config
        node = committee.open("ch-1")
        with pytest.raises(KeyquorumError, match=r"STALE|also requires"):
            node.gate.release(committee.worker_request(plain))
        document = EvidenceDocument.parse(committee.evidence(RecipientKey.generate(), Identity.generate()))
        evidence_refused(committee, node, document.to_bytes(), Reason.EVIDENCE_TYPE)
        vouched = tokens(token(document.report_data(), nbf=0, exp=int(clock.now) + 300))
        request = committee.worker_request(replace(document, items=(*document.items, vouched)).to_bytes())
        for each in committee.nodes.values():  # the others ignore the token
            each.gate.release(request)
