"""The collectors for clouds, with a TPM in software, and services on loopback."""

import base64
import hashlib
import json
import ssl
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.formats.base64url import decode, encode
from keyquorum_core.attestation.services import AttestationService
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.evidence import Collection
from keyquorum_gpu_worker.evidence.azure import AzureSnp, AzureTdx
from keyquorum_gpu_worker.evidence.development import DevelopmentPlatform
from keyquorum_gpu_worker.evidence.inspection import shown
from keyquorum_gpu_worker.evidence.nitro import NitroTpm
from keyquorum_gpu_worker.evidence.service_tokens import ServiceTokens
from tests.support import vendor
from tests.support.machines.google_tpm import ak_certificate
from tests.support.machines.swtpm import Manufacturer, require_pytss
from tests.support.machines.tpm_worker import machine
from tests.support.vendors import azure, clouds
from tests.support.vendors.clouds import BINDING, appraised, http_service

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def vm(tmp_path_factory):
    require_pytss()
    made = machine(Manufacturer(tmp_path_factory.mktemp("tpm")), "vm")
    try:
        attributes = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|restricted|sign"
        made.tpm.tool(
            "tpm2_createprimary",
            "-C",
            "e",
            "-G",
            "rsa2048:rsassa-sha256:null",
            "-a",
            attributes,
            "-c",
            "ak",
            "-f",
            "pem",
            "-o",
            "ak.pem",
            "--template-data",
            "template",
        )
        made.tpm.tool("tpm2_evictcontrol", "-c", "ak", "0x81000003")
        made.tpm.tool("tpm2_flushcontext", "-t")
        made.tpm.tool("tpm2_pcrextend", *(f"{index}:sha256={'ab' * 32}" for index in (2, 9)))
        store(made, "0x01400001", bytes(2048))
        yield made
    finally:
        made.tpm.stop()


def store(vm, index, data, *, define=True):
    if define:
        vm.tpm.tool("tpm2_nvdefine", index, "-s", str(len(data)), "-a", "ownerread|ownerwrite")
    (vm.tpm.folder / "nv").write_bytes(data)
    vm.tpm.tool("tpm2_nvwrite", index, "-C", "o", "-i", "nv")


def configured(source, folder=None, **section):
    return source.from_section(Fields(section, "section"), folder)()


def program(path, text):
    path.write_text(f"#!/bin/sh\ncd {path.parent}\n{text}\n")
    path.chmod(0o700)


@pytest.mark.parametrize("kind", [AzureSnp, AzureTdx])
def test_an_azure_vm(vm, kind, tmp_path):
    blob, quote = azure.hcl(
        kind.type, BINDING.report_data, load_pem_public_key((vm.tpm.folder / "ak.pem").read_bytes())
    )
    store(vm, "0x01400001", blob[:2048], define=False)
    vcek, *chain = map(ssl.DER_cert_to_PEM_cert, azure.endorsements(azure.SNP))
    (tmp_path / "intel").write_bytes(azure.endorsements(azure.TDX)[0])
    answer = {"vcekCert": vcek, "certificateChain": "".join(chain), "quote": encode(quote + bytes(70))}
    with http_service(lambda _: (200, answer)) as (url, asked):
        more = {"collateral": "intel"} if quote else {}
        source = configured(kind, tmp_path, tcti=f"swtpm:path={vm.tpm.folder}/tpm", metadata=url, **more)
        with pytest.raises(KeyquorumError, match="no new report"):
            replace(source.vm, patience=0.1).report(kind.type, b"x" * 64)
        document = Collection([source]).document([clouds.NONCE], BINDING.hpke_key, BINDING.signing_key)
    assert vm.tpm.tool("tpm2_nvread", "0x01400002", "-C", "o") == BINDING.report_data
    expected = (
        ("/acc/tdquote", {"report": encode(blob[32:1056])}) if quote else ("/metadata/THIM/amd/certification", None)
    )
    assert [(path, body, headers["Metadata"]) for path, headers, body in asked] == [(*expected, "true")]
    (item,), (facts,) = document.items, shown(document, development=False)["items"]
    parsed = AzureEvidence.parse(item.type, item.evidence)
    assert (parsed.hcl.raw, parsed.voucher, item.endorsements) == (
        blob.rstrip(b"\0"),
        quote,
        azure.endorsements(item.type),
    )
    pcrs = {str(index): [value.hex()] for index, value in vm.tpm.pcrs([2, 4, 9]).items()}
    reference = clouds.reference_body(pcrs=pcrs, firmware_versions=[facts["firmware_version"]])
    assert facts["bound"]
    assert appraised(item, reference=reference).types == (kind.type,)


def test_a_google_vm_quotes_with_the_key_of_googles_template(vm):
    command = ("tpm", "google-ak", "--algorithm", "rsa2048")
    assert "certificate from Google" in str(vm.worker(*command, ok=False))
    certificate = ak_certificate()
    store(vm, "0x01c10000", certificate + bytes(9))
    store(vm, "0x01c10001", (vm.tpm.folder / "template").read_bytes())
    for _ in range(2):
        assert ssl.PEM_cert_to_DER_cert(vm.worker(*command)["certificate"]) == certificate
    evidence = json.loads(base64.b64decode(vm.worker("attest")["items"][0]["evidence"]))
    assert evidence["ak_public"] in (vm.tpm.folder / "ak.pem").read_text().replace("\n", "")


def test_a_nitro_tpm(tmp_path):
    source = configured(NitroTpm, tmp_path, program="attest")
    program(tmp_path / "attest", 'cp "$2" "./$1"; cp "$4" "./$3"; cat document')
    with pytest.raises(KeyquorumError, match="exit status 1"):
        source.collect(BINDING)
    item = clouds.nitro_tpm()
    (tmp_path / "document").write_bytes(item.evidence)
    assert source.collect(BINDING) == item
    assert [(tmp_path / each).read_bytes() for each in ("--public-key", "--nonce")] == [
        BINDING.report_data,
        BINDING.challenge,
    ]


def test_tokens_from_azure_and_from_a_program(tmp_path):
    program(tmp_path / "national", f"cat > given; echo {clouds.token(iss='national')}")
    with http_service(lambda _: (200, {"token": clouds.token()})) as (url, asked):
        listed = [{"api": "azure", "url": f"{url}/attest?v=1"}, {"api": "program", "program": "national"}]
        sources = Collection(
            [
                configured(ServiceTokens, tmp_path, services=listed),
                DevelopmentPlatform(vendor.development_chip(), vendor.MEASUREMENT),
            ]
        )
        report, tokens = sources.collect(BINDING)
    ((path, _, body),) = asked
    assert (path, json.loads(decode(body["report"], ""))["SnpReport"]) == ("/attest?v=1", encode(report.evidence))
    assert base64.b64decode(json.loads((tmp_path / "given").read_text())["evidence"]) == report.evidence
    services = [AttestationService.parse(clouds.service_json(issuer=each)) for each in (clouds.ISSUER, "national")]
    assert appraised(report, tokens, services=services).types == sources.types == ("sev-snp",)


@pytest.mark.parametrize(
    ("status", "text", "count"), [(200, None, 1), (200, "junk", 0), (307, None, 0), (429, None, 0)]
)
def test_intel_gets_one_request_and_may_fail(tmp_path, status, text, count):
    (tmp_path / "key").write_text("api-key\n")
    item = azure.item(azure.TDX, BINDING.report_data)
    with http_service(lambda _: (status, {"token": text or clouds.token()})) as (url, asked):
        source = configured(ServiceTokens, tmp_path, services=[{"api": "intel", "url": url, "api_key_file": "key"}])
        assert len(json.loads(source.collect(replace(BINDING, items=(item,))).evidence)) == count
    ((_, headers, body),) = asked
    quote, claims, user_data = (base64.b64decode(body[each]) for each in ("quote", "runtime_data", "user_data"))
    parsed = AzureEvidence.parse(item.type, item.evidence)
    assert (headers["x-api-key"], quote, claims) == ("api-key", parsed.report, parsed.hcl.claims)
    assert hashlib.sha512(user_data).digest() == parsed.hcl.user_data
