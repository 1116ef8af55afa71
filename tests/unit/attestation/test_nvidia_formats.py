"""Each of NVIDIA's confidential GPUs with its RIMs, and the opaque data of version 2. The evidence is generated."""

import struct
from functools import cache

import pytest

from keyquorum_core.attestation.nvidia.reference import NvidiaReferenceValues
from keyquorum_core.attestation.nvidia.report import Field
from keyquorum_core.attestation.nvidia.rim import verify_rim
from keyquorum_core.attestation.nvidia.switch import compare_bios, verify_switch
from keyquorum_core.offline.verdicts.nvidia import judge_nvidia_gpu
from tests.support.vendors import nvidia, nvswitch

NOW = nvidia.CREATED_AT + 2000
HEADER = b"NVDAOD\0\0\x02\0\0\0"
SVN_FIELD = 37
MINIMUM = (
    '<ns0:Resource xmlns:od="https://docs.nvidia.com/attestation/specs/latest/opaque-data.html" type="Measurement" '
    f'index="{0x1000 + SVN_FIELD}" active="True" alternatives="1" name="BOOT_SVN" size="2" od:minSvn="300"/>'
)


@cache
def device(chip):
    chain = nvidia.device_chain(nvidia.links(chip), nvidia.firmware_link(chip), lambda _: [nvidia.tcb_info_fwid()])
    return nvidia.Gpu(chain)


def judge(opaque, *, chip="GH100", product="GH100", driver="", vbios=""):
    """``driver`` and ``vbios`` are more records for the two RIMs."""
    gpu = device(chip)
    maker = nvidia.rim_maker()
    rims = [
        maker.sign(maker.xml(version, product=product, lines=[*nvidia.resources(indices), more]))
        for version, indices, more in [
            (nvidia.DRIVER, nvidia.DRIVER_INDICES, driver),
            (nvidia.VBIOS, nvidia.VBIOS_INDICES, vbios),
        ]
    ]
    values = nvidia.reference_json(chips=[chip], development_roots=[gpu.chain.root, maker.chain.root])
    report = gpu.sign(nvidia.exchange(opaque=opaque))
    return judge_nvidia_gpu(report, [gpu.chain.pem, *rims], now=NOW, reference=NvidiaReferenceValues.parse(values))


def versioned(changes=None, header=HEADER):
    return header + nvidia.opaque_fields({Field.DATA_VERSION: b"\0\x02", **(changes or {})}, value_type=b"\x82\0")


def svn(number, value_type=0x87, size=2):
    return struct.pack("<HHH", SVN_FIELD, value_type, size) + number.to_bytes(size, "little")


@pytest.mark.parametrize("encode", [nvidia.opaque_fields, versioned])
@pytest.mark.parametrize(
    ("certified", "info", "reported", "product", "reason"),
    [
        pytest.param("GH100", (0x180, 0), None, "GH100", "", id="H100"),
        pytest.param("GB100", (0x1A0, 0), b"GB100\0", "GB100", "", id="B200"),
        pytest.param("GB110", (0x1A0, 3), b"GB110\0", "GB110", "", id="B300"),
        pytest.param("GB20X", (0x1B0, 2), b"GB202\0", "GB202", "", id="RTX PRO 6000"),
        pytest.param("GB20X", (0x1B0, 2), b"GB202\0", "GB20X", "", id="the family's RIM"),
        pytest.param("GB20X", (0x1B0, 2), b"GB202\0", "GB203", "MEASUREMENT", id="a sibling's RIM"),
        pytest.param("GB20X", (0x1B0, 2), b"GB100\0", "GB100", "MEASUREMENT", id="outside the family"),
        pytest.param("GB20X", (0x1B0, 2), None, "GB202", "MEASUREMENT", id="no chip in the report"),
        pytest.param("GB100", (0x1A0, 2), b"GB102\0", "GB102", "MEASUREMENT", id="not the certified chip"),
        pytest.param("GB20X", (0x1A0, 2), b"GB202\0", "GB202", "CHAIN", id="another architecture"),
    ],
)
def test_a_gpu_needs_the_rims_of_its_own_chip(encode, certified, info, reported, product, reason):
    opaque = encode({Field.GPU_INFO: struct.pack("<II", *info), Field.CHIP_INFO: reported})
    assert judge(opaque, chip=certified, product=product).reason == reason


OPAQUE_DATA = {
    "an unknown field": (versioned({900: b"new"}), ""),
    "an unknown field in version 1": (nvidia.opaque_fields({900: b"new"}), ""),
    "a later minor version": (versioned(header=b"NVDAOD\0\0\x02\x07\x01\0"), ""),
    "a later major version": (versioned(header=b"NVDAOD\0\0\x03\0\0\0"), "UNSUPPORTED"),
    "a version that needs no mode": (versioned(header=b"NVDAOD" + bytes(6)), "UNSUPPORTED"),
    "another profile": (versioned(header=b"NVDAOD\x01\0\x02\0\0\0"), "UNSUPPORTED"),
    "padding": (versioned(header=HEADER[:-1] + b"\x01"), "MALFORMED"),
    "a short header": (HEADER[:-1], "MALFORMED"),
    "a short field": (versioned() + svn(1)[:-1], "MALFORMED"),
    "an unknown field twice": (versioned() + svn(1) + svn(2), "MALFORMED"),
    "no mode": (versioned({Field.FEATURE_FLAG: None, Field.DATA_VERSION: None}), "MALFORMED"),
    "protected PCIe": (versioned({Field.FEATURE_FLAG: b"\x02\0"}), "UNSUPPORTED"),
}


@pytest.mark.parametrize("case", OPAQUE_DATA)
def test_only_compatible_opaque_data_passes(case):
    opaque, reason = OPAQUE_DATA[case]
    assert judge(opaque).reason == reason


SVNS = {
    "equal": (versioned() + svn(300), ""),
    "higher": (versioned() + svn(512), ""),
    "lower": (versioned() + svn(299), "MEASUREMENT"),
    "missing": (versioned(), "MEASUREMENT"),
    "another value type": (versioned() + svn(300, value_type=0x82), "MEASUREMENT"),
    "another size": (versioned() + svn(300, size=4), "MEASUREMENT"),
    "no value type": (nvidia.opaque_fields({SVN_FIELD: b"\xff\xff"}), "MEASUREMENT"),
}


@pytest.mark.parametrize("rim", ["driver", "vbios"])
@pytest.mark.parametrize("case", SVNS)
def test_a_report_must_meet_the_minimum_in_each_rim(case, rim):
    opaque, reason = SVNS[case]
    assert judge(opaque, **{rim: MINIMUM}).reason == reason


RECORDS = {
    "for NVIDIA's claims": (MINIMUM.replace("/>", ' od:includeInResult="True"/>'), ""),
    "inactive": (MINIMUM.replace("True", "False").replace("300", "301"), ""),
    "zero, for a missing field": (MINIMUM.replace("4133", "69631").replace("300", "0"), "MEASUREMENT"),
    "an unknown condition": (MINIMUM.replace("/>", ' od:maxSvn="1"/>'), "MALFORMED"),
    "negative": (MINIMUM.replace("300", "-1"), "MALFORMED"),
    "twice": (MINIMUM * 2, "MALFORMED"),
    "at a measurement's index": (MINIMUM.replace("4133", "70"), "MALFORMED"),
    "after the last field": (MINIMUM.replace("4133", "69632"), "MALFORMED"),
    "a hash": (nvidia.resource(4133, [bytes(48)]), "MALFORMED"),
}


@pytest.mark.parametrize("case", RECORDS)
def test_no_active_record_of_a_rim_is_skipped(case):
    record, reason = RECORDS[case]
    assert judge(versioned() + svn(300), vbios=record).reason == reason


def test_a_switch_must_meet_the_minimum_in_its_rim():
    maker = nvidia.rim_maker()
    xml = maker.xml(nvswitch.BIOS, product="LS10", lines=[*nvidia.resources([1]), MINIMUM])
    rim = verify_rim(maker.sign(xml.replace('"GPU"', '"SWITCH"')), pinned_roots={maker.chain.root}, now=NOW)
    shown = nvswitch.switch(0)
    switch = verify_switch(shown.report, shown.chain, pinned_roots={nvidia.gpu().chain.root}, now=NOW)
    assert [finding.field for finding in compare_bios(switch, [rim]) if not finding.ok] == [f"svn.{SVN_FIELD}"]
