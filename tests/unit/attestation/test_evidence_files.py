"""`attest verify` reads evidence as other tools store it."""

import base64
import json

import pytest

from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.attestation.tdx.collateral import parse_collateral
from keyquorum_core.errors import MalformedError
from keyquorum_core.offline.verdicts.evidence_files import read_snp_file, read_tdx_file
from keyquorum_core.offline.verdicts.tdx import judge_tdx
from keyquorum_core.offline.verdicts.verdict import judge_sev_snp
from tests.support.vendor import MEASUREMENT, development_chip, reference_json
from tests.support.vendors.coco import as_coco_json
from tests.support.vendors.samples import NOW
from tests.support.vendors.vectors import vector

JULY_2025 = 1_751_328_000
TDX_FORMS = {
    "raw": lambda quote: quote,
    "hex": lambda quote: quote.hex().encode() + b"\n",
    "hex with a prefix": lambda quote: b"0x" + quote.hex().upper().encode(),
    "base64 in lines": base64.encodebytes,
    "CoCo": lambda quote: json.dumps({"cc_eventlog": None, "quote": base64.b64encode(quote).decode()}).encode(),
    "dstack": lambda quote: json.dumps({"quote": quote.hex(), "event_log": "[]"}).encode(),
}


@pytest.mark.parametrize("version", [2, 3, 5])
def test_cocos_json_verifies_with_its_own_vcek_unless_a_field_was_changed(version):
    chip, reference = development_chip(), SnpReferenceValues.parse(reference_json()["sev-snp"])
    report = chip.sign_report(bytes(64), MEASUREMENT, version=version, patch={0x1FF: bytes([version // 5 * 255])})
    vcek, *authorities = chip.endorsements
    for changes, reason in (({}, ""), ({"guest_svn": 1}, "SIGNATURE")):
        evidence = as_coco_json(report, vcek=vcek, **changes)
        assert judge_sev_snp(evidence, authorities, now=NOW, reference=reference).reason == reason


@pytest.mark.parametrize(("name", "product"), [("turin", Product.TURIN), ("genoa_v5", Product.GENOA)])
def test_a_recorded_report_is_put_together_byte_for_byte(name, product):
    report = vector(f"sev_snp/{name}_report.bin")
    assert read_snp_file(as_coco_json(report, product)) == (report, [])


@pytest.mark.parametrize(
    "changes",
    [{"policy": 1 << 64}, {"vmpl": "0"}, {"chip_id": [0]}, {"host_data": [256] * 32}, {"launch_tcb": {}}, {"new": 1}],
    ids=lambda changes: next(iter(changes)),
)
def test_a_field_that_does_not_fit_into_a_report_is_refused(changes):
    with pytest.raises(MalformedError):
        read_snp_file(as_coco_json(development_chip().sign_report(bytes(64), MEASUREMENT), **changes))


@pytest.mark.parametrize("encode", TDX_FORMS.values(), ids=TDX_FORMS)
def test_a_quote_is_read_in_each_form(encode):
    quote = b"\4\0\2\0" + bytes(range(256))
    assert read_tdx_file(encode(quote)) == quote


@pytest.mark.parametrize(
    "rewrite",
    [lambda pem: pem + "\n", lambda pem: pem.rstrip()],
    ids=["blank line", "no line end"],
)
def test_a_recorded_quote_verifies_as_hex_however_the_chains_in_its_collateral_end(rewrite):
    original = vector("tdx/tdx_quote_collateral.json")
    fields = json.loads(original)
    collateral = json.dumps({name: rewrite(v) if name.endswith("issuer_chain") else v for name, v in fields.items()})
    assert parse_collateral(collateral.encode()).roots == parse_collateral(original).roots
    verdict = judge_tdx(vector("tdx/tdx_quote").hex().encode(), collateral.encode(), now=JULY_2025)
    assert verdict.ok, verdict.detail
