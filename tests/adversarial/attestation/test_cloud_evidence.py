"""Tests how a custodian appraises Azure VMs, NitroTPMs and GPU boards whose evidence has parts from elsewhere."""

import json
from dataclasses import replace

import pytest

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.evidence import EvidenceItem
from keyquorum_core.attestation.nvidia.evidence import GpuEvidence
from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.nvidia.sdk import write_list
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.offline.verdicts.nvidia import judge_nvidia_gpu
from keyquorum_custodian.decide.release.policy import worker_facts
from keyquorum_custodian.release.appraisal_codec import decode, encode
from tests.support import vendor
from tests.support.machines import soft_tpm
from tests.support.vendors import azure, clouds, genuine_clouds, nitro_vendor, nvidia, nvswitch
from tests.support.vendors.clouds import BINDING, NOW, appraised

BOUND, NONCE = BINDING.report_data, BINDING.gpu_nonce
both = pytest.mark.parametrize("kind", [azure.SNP, azure.TDX])


def refused(words, *items, **how):
    with pytest.raises(KeyquorumError, match=words):
        appraised(*items, **how)


@pytest.mark.parametrize("kind", genuine_clouds.OWN)
def test_truncated_or_extended_parts(kind):
    genuine = genuine_clouds.OWN[kind]()
    assert genuine.judge(genuine.parts).ok
    for name, data in genuine.parts.items():
        for wrong in (b"", data[:1], data[: len(data) // 2], data.rstrip(b"\0")[:-1], data + b"\1", data * 2):
            assert not genuine.with_part(name, wrong).verified


@both
def test_an_azure_vm_with_and_without_a_gpu(kind):
    assert appraised(azure.item(kind, BOUND)).types == (kind,)
    gpus = EvidenceItem("nvidia-gpu", nvidia.evidence(0, nonce=NONCE), nvswitch.rims()[:2])
    assert appraised(gpus, azure.item(kind, clouds.bound_to(gpus))).types == ("nvidia-gpu", kind)
    refused("BINDING", gpus, azure.item(kind, BOUND))


@pytest.mark.slow
@both
def test_each_link_from_the_hardware_to_the_workers_keys_is_needed(kind):
    refused("BINDING", azure.item(kind, BOUND, report_data=BOUND))  # claims that the hardware did not sign
    refused("SIGNATURE", azure.item(kind, BOUND, signer=soft_tpm.soft_key("rsa", 7)))  # another VM's vTPM
    refused("BINDING: the hardware's report", azure.item(kind, BOUND, user_data=bytes(64)))  # an old report
    refused("BINDING: the quote", azure.item(kind, bytes(64), user_data=BOUND))  # an old quote
    refused("MEASUREMENT: PCR 4", azure.item(kind, BOUND, pcrs=azure.PCRS | {4: b"x" * 32}))
    refused("MEASUREMENT", azure.item(kind, BOUND, pcrs={0: azure.PCRS[0]}))
    refused("MEASUREMENT", azure.item(kind, BOUND, **{"measurement" if kind == azure.SNP else "mrtd": b"x" * 48}))
    refused("EVIDENCE_TYPE", azure.item(kind, BOUND), reference=vendor.reference_json())
    elsewhere = {"machines": [vendor.MACHINE | {"hardware": {"tdx": ["11" * 16]}}]}
    refused("PROVENANCE", azure.item(kind, BOUND), inventory=elsewhere)


def test_a_guest_cannot_play_the_paravisor_even_if_its_vmpl_is_listed():
    refused("VMPL: the paravisor", azure.item(azure.SNP, BOUND, vmpl=2))


def test_azures_hardware_gets_the_usual_checks():
    refused("DEBUG_ENABLED", azure.item(azure.SNP, BOUND, policy=0xB0000))
    refused("DEBUG_ENABLED", azure.item(azure.TDX, BOUND, attributes=1))
    refused("BINDING", azure.item(azure.TDX, BOUND, replaced={"td_quote": azure.hcl(azure.TDX)[1]}))
    refused("EVIDENCE_TYPE", replace(azure.item(azure.TDX, BOUND), type=azure.SNP))
    strict = clouds.reference_body()
    del strict[azure.TDX]["tdx"]["allow_sept_ve"]
    refused("SEPT_VE_DISABLE", azure.item(azure.TDX, BOUND), reference=strict)
    refused("PCR 4", azure.item(azure.SNP, BOUND), reference=clouds.reference_body(pcrs={"0": ["10" * 32]}))


@pytest.mark.parametrize("index", [2, 9])
@pytest.mark.parametrize("kind", [azure.SNP, azure.TDX, "nitro-tpm"])
def test_a_cloud_vm_needs_values_for_the_drivers_and_arguments_that_its_host_can_add(kind, index):
    body = json.loads(json.dumps(clouds.reference_body()))
    if kind == "nitro-tpm":
        section, genuine = body[kind]["images"][0], clouds.nitro_tpm()
        changed = clouds.nitro_tpm(nitrotpm_pcrs=clouds.TPM_PCRS | {index: b"x" * 48})
    else:
        section, genuine = body[kind]["tpm2"], azure.item(kind, BOUND)
        changed = azure.item(kind, BOUND, pcrs=azure.PCRS | {index: b"x" * 32})
    assert appraised(genuine, reference=body).region == "CH"
    assert not any("PCR" in each for each in vendor.read_reference(body).warnings())
    refused(f"MEASUREMENT: PCR ?{index}", changed, reference=body)

    del section["pcrs"][str(index)]
    for item in (genuine, changed):
        refused("MEASUREMENT: the reference values lack PCR 2 or 9", item, reference=body)
    assert f"PCR 2 OR 9 in the section {kind}" in vendor.read_reference(body).warnings()[0]


def test_secure_boot_on_azure_comes_from_the_event_log():
    log, pcrs = soft_tpm.secure_boot_log(more=(2, 9))
    listed = {str(index): [value.hex()] for index, value in pcrs.items()}
    reference = clouds.reference_body(pcrs=listed, event_log_required=True, secure_boot_required=True)
    good, other = (
        azure.item(azure.SNP, BOUND, pcrs=azure.PCRS | pcrs, replaced={"event_log": each})
        for each in (log, soft_tpm.secure_boot_log(on=False, more=(2, 9))[0])
    )
    assert appraised(good, reference=reference).region == "CH"
    refused("replay into PCR 7", other, reference=reference)


def test_azures_older_json_is_read_but_its_pcrs_cannot_be_shifted():
    parts = azure.parts(azure.TDX)
    quote = {
        "message": [*parts["message"]],
        "signature": [*parts["signature"]],
        "pcrs": [[*x] for x in azure.PCRS.values()],
    }
    old = {"tpm_quote": quote, "hcl_report": [*parts["hcl_report"]], "td_quote": [*parts["td_quote"]]}
    assert json.loads(AzureEvidence.parse(azure.TDX, json.dumps(old).encode()).to_bytes()) == json.loads(
        azure.as_json(parts)
    )
    quote["pcrs"][:2] = [[], quote["pcrs"][0] + quote["pcrs"][1]]
    with pytest.raises(KeyquorumError, match="32 bytes each"):
        AzureEvidence.parse(azure.TDX, json.dumps(old).encode())


def test_a_nitro_tpm_and_an_enclave_cannot_stand_for_each_other():
    assert worker_facts(appraised(clouds.nitro_tpm())).products == ("NitroTPM",)
    refused("EVIDENCE_TYPE", replace(clouds.nitro_tpm(nitrotpm_pcrs=nitro_vendor.pcrs()), type="nitro"))
    enclave = nitro_vendor.nitro_vendor().document(pcrs=clouds.TPM_PCRS, public_key=BOUND, nonce=BINDING.challenge)
    refused("EVIDENCE_TYPE", EvidenceItem("nitro-tpm", enclave, ()))
    refused("MALFORMED", clouds.nitro_tpm(pcrs=clouds.TPM_PCRS))
    refused("BINDING", clouds.nitro_tpm(public_key=bytes(64)))
    refused("PCR12", clouds.nitro_tpm(nitrotpm_pcrs=clouds.TPM_PCRS | {12: b"x" * 48}))


def board(*, rims=None, section=None, listed=5, **changes):
    gpus = EvidenceItem("nvidia-gpu", replace(nvswitch.board(NONCE), **changes).to_bytes(), rims or nvswitch.rims())
    return appraised(
        gpus,
        azure.item(azure.SNP, clouds.bound_to(gpus)),
        reference=clouds.reference_body() | {"nvidia-gpu": section or nvswitch.reference_json()},
        inventory=vendor.inventory_json(
            nvidia_gpu=[*map(nvidia.serial, range(9))], nvidia_switch=[*map(nvswitch.serial, range(listed))]
        ),
    )


def last_switch(number=3, **changes):
    return {"switches": (*nvswitch.board(NONCE).switches[:3], nvswitch.switch(number, **{"nonce": NONCE} | changes))}


def last_gpu(gpu):
    return {"gpus": (*nvswitch.board(NONCE).gpus[:7], gpu)}


@pytest.mark.slow
def test_a_whole_board_is_accepted_and_policies_see_its_mode():
    appraisal = board()
    assert len(appraisal.hardware) == 13
    assert worker_facts(decode(encode(appraisal))).tcb["nvidia-gpu.protected_pcie"] == 1
    grace = [{"switch_bios_version": nvswitch.BIOS, "until": NOW + 5}]
    assert (
        board(section=nvswitch.reference_json(switch_bios_versions=["96.10.69.00.01"], grace=grace)).not_after
        == NOW + 5
    )


@pytest.mark.parametrize(
    ("words", "change"),
    [
        ("UNSUPPORTED", lambda: {"switches": ()}),
        ("UNSUPPORTED", lambda: {"switches": (), "settings": nvidia.SETTINGS}),
        ("UNSUPPORTED", lambda: last_gpu(GpuEvidence.parse(nvidia.evidence(7, nonce=NONCE)).gpus[0])),
        ("3 switches", lambda: {"switches": nvswitch.board(NONCE).switches[1:]}),
        ("7 GPUs", lambda: {"gpus": nvswitch.board(NONCE).gpus[1:]}),
        ("the same GPU or switch", lambda: last_switch(0)),
        ("gpu 0 is linked", lambda: last_switch(4)),
        ("switch 3 is linked", lambda: last_switch(gpus=range(1, 9))),
        ("switch 0 is linked", lambda: last_gpu(nvswitch.gpu(8, nonce=NONCE))),
        ("gpu 7 is linked", lambda: last_gpu(nvswitch.gpu(7, nonce=NONCE, switches=range(5)))),
        ("different devices", lambda: last_switch(by=nvswitch.device(4))),
        ("different devices", lambda: last_switch(by=nvidia.gpu(8))),
        ("MALFORMED", lambda: last_gpu(nvswitch.switch(4))),
        ("PLATFORM", lambda: last_switch(locked=0)),
        ("BINDING", lambda: last_switch(nonce=nvidia.NONCE)),
        ("TCB", lambda: last_switch(bios="96.10.00.00.01")),
        ("TCB", lambda: {"section": nvidia.reference_json()}),
        ("measurement 2 of the switch", lambda: last_switch(measurements=nvidia.GOLDEN | {2: bytes(48)})),
        ("exactly one RIM", lambda: {"rims": nvswitch.rims()[:2]}),
        (
            "REVOKED",
            lambda: {
                "rims": (
                    *nvswitch.rims(),
                    nvidia.ocsp_response(
                        *nvswitch.device(0).chain.links[1:3],
                        status=nvidia.ocsp.OCSPCertStatus.REVOKED,
                        this_update=NOW,
                        next_update=None,
                    ),
                )
            },
        ),
        ("not in the inventory", lambda: {"listed": 3}),
    ],
)
def test_a_board_with_one_fault(words, change):
    with pytest.raises(KeyquorumError, match=words):
        board(**change())


def test_lists_of_the_sdk_are_judged_together():
    gpus, switches = (write_list(replace(nvswitch.board(), **{name: ()})) for name in ("switches", "gpus"))
    reference = NvidiaReferenceValues.parse(nvswitch.reference_json())

    def reason(first, *others):
        return judge_nvidia_gpu(first, [*others, *nvswitch.rims()], now=NOW, reference=reference).reason

    assert [reason(gpus, switches), reason(gpus), reason(switches)] == ["", "UNSUPPORTED", "EVIDENCE_TYPE"]
    assert reason(gpus, switches.replace(nvidia.NONCE.hex().encode(), b"1" * 64)) == "BINDING"
