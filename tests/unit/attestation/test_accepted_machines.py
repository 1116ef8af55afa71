"""Reference values accept each usable recorded machine. Where the manual has values for such a machine, they are used.

Three kinds of recordings cannot be accepted here. The quotes of TDX on Azure and Google Cloud lack Intel's collateral,
all GPUs but one lack a RIM, and the Nitro document binds no key.
"""

import json
import re
import tomllib
from datetime import datetime
from pathlib import Path

import pytest
import yaml

from deploy.guest.settings import check_image, check_settings
from keyquorum_core.attestation.azure.reference import AzureReferenceValues
from keyquorum_core.attestation.inventory import HardwareId, Inventory, InventoryMachine
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.attestation.tdx.endorsing import ppid_in
from keyquorum_core.attestation.tdx.quote import parse_quote
from keyquorum_core.attestation.tdx.reference import TdxReferenceValues
from keyquorum_core.attestation.tpm2.reference import Tpm2ReferenceValues
from keyquorum_core.offline.verdicts.azure import judge_azure
from keyquorum_core.offline.verdicts.nvidia import judge_nvidia_gpu
from keyquorum_core.offline.verdicts.tdx import judge_tdx
from keyquorum_core.offline.verdicts.verdict import judge_sev_snp
from tests.support.vendors.vectors import vector

DOCS = Path(__file__).parents[3] / "docs"
SNP_EXAMPLES = ["tutorials/real-hardware.md", "spec/evidence.md", "guides/worker/gpu-own-host.md"]
PATCHED = {
    "Genoa": ("genoa_v5_report.bin", "genoa_v5_vcek.der", "ask_ark_genoa.pem"),
    "Turin": ("turin_report.bin", "turin_vcek.pem", "ask_ark_turin_vcek.pem"),
}


def at(moment):
    return int(datetime.fromisoformat(f"{moment}Z").timestamp())


def example(page, section, **placeholders):
    """A section of the reference values on a page. The revocation lists of the recordings' days are not available."""
    blocks = re.findall(r"```(?:yaml|json)\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    (text,) = [block for block in blocks if re.search(rf'^({section}:|  "{section}": {{)$', block, re.MULTILINE)]
    for name, value in placeholders.items():
        text = re.sub(rf"\b{name}\b", json.dumps(value), text)
    text = re.sub(r'(revocation"?: "?)required', r"\1when-given", text)
    return yaml.safe_load(text)[section]


def image_of(claims):
    image = {"name": "recorded", "measurement": claims["measurement"], "minimum_guest_svn": claims["guest_svn"]}
    digests = {f"{key}_digests": [claims[f"{key}_digest"]] for key in ("id_key", "author_key")}
    return image | digests | {"host_data": [claims["host_data"]]}


def values_of(claims):
    """The strictest section that accepts a report with these claims."""
    return {
        "roots": [claims["root"]],
        "development_roots": [],
        "images": [image_of(claims)],
        "minimum_tcb": {claims["product"]: claims["tcb"]["reported"]},
        "tcb_grace": [],
        "vmpl": [claims["vmpl"]],
        "platform_info": {"required": claims["platform_info_bits"], "allowed": []},
        "required_policy": claims["policy_bits"],
        "revocation": "when-given",
        "max_revocation_age": 86400,
    }


@pytest.mark.parametrize("product", PATCHED)
@pytest.mark.parametrize("page", SNP_EXAMPLES)
def test_the_manuals_values_accept_a_patched_machine_and_require_its_fixes(page, product):
    report, *chain = (vector(f"sev_snp/{name}") for name in PATCHED[product])
    claims = judge_sev_snp(report, chain, now=at("2027-01-04T00:00")).claims
    section = example(page, "sev-snp") | {"images": [image_of(claims)]}
    if page.startswith("spec"):
        section["roots"] = [claims["root"]]
    values = SnpReferenceValues.parse(section)
    verdict = judge_sev_snp(report, chain, now=at("2027-01-04T00:00"), reference=values)
    assert verdict.ok, verdict.detail
    assert hex(values.required_mitigations[product]) == claims["launch_mitigations"]
    assert values.minimum_tcb[product] == claims["tcb"]["reported"]
    assert "ALIAS_CHECK_COMPLETE" in section["platform_info"]["required"]


@pytest.mark.parametrize(
    ("files", "moment"),
    [
        *((files, "2027-01-04T00:00") for files in PATCHED.values()),
        (("report_milan.hex", "vcek_milan.der", "ask_ark_milan.pem"), "2024-06-01T00:00"),
        (("vlek_milan.bin", "vlek_milan.der", "ask_ark_milan_vlek.pem"), "2025-06-01T00:00"),
    ],
    ids=["Genoa", "Turin", "Milan", "VLEK"],
)
def test_every_setting_of_an_snp_machine_can_be_required(files, moment):
    report, *chain = (vector(f"sev_snp/{name}") for name in files)
    claims = judge_sev_snp(report, chain, now=at(moment)).claims
    hardware = ("sev-snp-vlek", claims["csp_id"]) if claims["shared_host"] else ("sev-snp", claims["chip_id"])
    inventory = Inventory(
        1, "00" * 32, {HardwareId(*hardware): InventoryMachine("m", "eu", "provider", "model", "owner")}
    )
    values = SnpReferenceValues.parse(values_of(claims))
    verdict = judge_sev_snp(report, chain, now=at(moment), reference=values, inventory=inventory)
    assert verdict.ok, verdict.detail


def test_azures_recipe_accepts_a_recorded_vm_once_it_allows_that_processor():
    files = "az-snp-vtpm", vector("azure/snp_vtpm_evidence.json"), [vector("sev_snp/ask_ark_milan.pem")]
    claims = judge_azure(*files, now=at("2026-01-01T00:00")).claims
    section = example(
        "guides/worker/gpu-azure.md",
        "az-snp-vtpm",
        MEASUREMENT=claims["measurement"],
        ID_KEY=claims["id_key_digest"],
        TPM_FIRMWARE=claims["vtpm"]["firmware_version"],
        **{f"PCR{index}": claims["vtpm"]["pcrs"][index] for index in "249"},
    )
    assert Tpm2ReferenceValues.parse(section["tpm2"]).pcrs.keys() == {2, 4, 9}
    section["sev-snp"]["roots"].append(claims["root"])
    section["sev-snp"]["minimum_tcb"]["Milan"] = claims["tcb"]["reported"]
    values = AzureReferenceValues.parse("az-snp-vtpm", section)
    verdict = judge_azure(*files, now=at("2026-01-01T00:00"), reference=values)
    assert verdict.ok, verdict.detail


def test_azures_bare_report_meets_reference_values_for_its_chip():
    report, chain = vector("azure/snp_hcl_report.bin")[32:1216], [vector("azure/snp_vcek_and_chain.pem")]
    chain.append(vector("sev_snp/ask_ark_milan.pem"))
    values = SnpReferenceValues.parse(values_of(judge_sev_snp(report, chain, now=at("2024-06-01T00:00")).claims))
    verdict = judge_sev_snp(report, chain, now=at("2024-06-01T00:00"), reference=values)
    assert verdict.ok, verdict.detail


@pytest.mark.parametrize(
    ("quote", "collateral", "moment", "changes"),
    [
        ("quote_v5_sample.dat", "tdx_quote_outdated_collateral.json", "2026-03-01T00:00", {}),
        ("tdx_quote", "tdx_quote_collateral.json", "2025-07-01T00:00", {"minimum_tcb_evaluation_data_number": 17}),
    ],
)
def test_googles_recipe_accepts_a_recorded_tdx_quote(quote, collateral, moment, changes):
    files = vector(f"tdx/{quote}"), vector(f"tdx/{collateral}")
    claims = judge_tdx(*files, now=at(moment)).claims
    assert ppid_in(parse_quote(files[0])).hex() == claims["ppid"]  # the worker shows it for the inventory
    registers = {name.upper(): claims[name] for name in ("rtmr0", "rtmr1", "rtmr2", "mrconfigid")}
    section = example("guides/worker/gpu-google.md", "tdx", MRTD=claims["measurement"], **registers)
    verdict = judge_tdx(*files, now=at(moment), reference=TdxReferenceValues.parse(section | changes))
    assert verdict.ok, verdict.detail


def test_the_recipes_values_accept_a_recorded_h100_with_its_driver():
    names = ("chain.pem", "NV_GPU_DRIVER_GH100_550.90.07.xml", "NV_GPU_VBIOS_1010_0200_882_96009F0001.xml")
    files = vector("nvidia/h100/report.bin"), [vector(f"nvidia/h100/{name}") for name in names]
    section = example("guides/worker/gpu-machines.md", "nvidia-gpu", VBIOS="96.00.9F.00.01")
    section["driver_versions"].append("550.90.07")
    verdict = judge_nvidia_gpu(*files, now=at("2025-08-21T12:00"), reference=NvidiaReferenceValues.parse(section))
    assert verdict.ok, verdict.detail


@pytest.mark.parametrize(("page", "chip"), [("own-host", "sev-snp"), ("azure", "az-snp-vtpm"), ("google", "tdx")])
def test_the_guest_can_serve_each_recipes_settings(page, chip):
    (text,) = re.findall(r"```toml\n(.*?)```", (DOCS / f"guides/worker/gpu-{page}.md").read_text(), re.DOTALL)
    settings = tomllib.loads(text)
    assert settings.keys() == {chip, "nvidia-gpu"}
    check_settings(settings)
    check_image(settings, nvidia_driver=True, acpi_programs=chip != "sev-snp")
