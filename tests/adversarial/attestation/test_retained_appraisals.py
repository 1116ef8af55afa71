"""An accepted appraisal gives a worker no more than the newest documents and collateral do."""

import hashlib
import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.release.appraisals import Appraisals
from keyquorum_custodian.trust.collateral import KeptCollateral
from tests.support import vendor
from tests.support.fakes.views import for_workers
from tests.support.vendors import azure, clouds, composite, intel_vendor
from tests.support.vendors.clouds import BINDING, NONCE
from tests.support.vendors.collateral import NOW, Custodian, scene

__all__ = ["scene"]
OUT_OF_DATE = [intel_vendor.tcb_level("OutOfDate")]
on_azure = pytest.mark.parametrize(("kind", "chip"), [(azure.SNP, "sev-snp"), (azure.TDX, "tdx")])


def appraiser(item, accepted, *waiting, collateral=None):
    """Returns a function that appraises the item at a time, with one cache and these reference values."""
    references = [vendor.read_reference(each) for each in (accepted, *waiting)]
    sources = for_workers(references, vendor.read_inventory(composite.inventory_body()))
    windows, keystore = Mock(current_nonces=lambda: {NONCE.window: NONCE.nonce}), Mock(appraisal=lambda *_: None)
    collateral = collateral or Mock(spec=KeptCollateral, bundle=None, digest=b"")
    appraisals = Appraisals(sources, "ch-1", windows, keystore, Mock(), (), collateral, str)
    shown = EvidenceDocument((NONCE,), BINDING.hpke_key, BINDING.signing_key, (item,)).to_bytes()
    return lambda now: appraisals.appraise(shown, hashlib.sha256(shown).digest(), [item.type], now)


def collateral_with(scene, **news):
    custodian = Custodian(scene)
    scene.services.intel(**news)
    custodian.refresh()
    return custodian.kept


def excepted_until(until):
    body = clouds.reference_body()
    body[azure.TDX]["tdx"]["tcb_exceptions"] = [{"status": "OutOfDate", "until": until}]
    return body


@pytest.mark.parametrize("ends", [[NOW + 10], [NOW + 9999, NOW + 10]], ids=["accepted", "waiting"])
def test_older_collateral_does_not_extend_an_exception(scene, ends):
    kept = collateral_with(scene, levels=OUT_OF_DATE)
    appraise = appraiser(azure.item(azure.TDX, BINDING.report_data), *map(excepted_until, ends), collateral=kept)
    assert appraise(NOW) is appraise(NOW + 10)
    with pytest.raises(KeyquorumError, match="its exception expired"):
        appraise(NOW + 11)


@pytest.mark.slow
def test_a_list_counts_once_a_slow_clock_reaches_its_date(scene):
    kept = collateral_with(scene, revoked_pck=(intel_vendor.intel_vendor().pck.serial_number,))
    appraise = appraiser(azure.item(azure.TDX, BINDING.report_data), clouds.reference_body(), collateral=kept)
    appraise(NOW - 1)
    with pytest.raises(KeyquorumError, match="REVOKED"):
        appraise(NOW)


@on_azure
def test_a_paravisor_loses_its_name_while_the_change_waits(kind, chip):
    item, renamed = azure.item(kind, BINDING.report_data), json.loads(json.dumps(clouds.reference_body()))
    appraiser(item, clouds.reference_body(), renamed)(NOW)
    renamed[kind][chip]["images"][0]["name"] = "only for tests"
    with pytest.raises(KeyquorumError, match="APPROVAL"):
        appraiser(item, clouds.reference_body(), renamed)(NOW)


@pytest.mark.parametrize("kind", [azure.SNP, azure.TDX])
def test_a_guest_without_a_name_gets_none_from_another_tpm(kind):
    alone = appraiser(azure.item(kind, BINDING.report_data), clouds.reference_body())(NOW)
    (guest,) = alone.items
    quote = replace(guest, type="tpm2", image="worker 1", measurement="")
    assert replace(alone, items=(replace(guest, guest_image="guest"), quote)).images == ("guest", "worker 1")
    with pytest.raises(KeyquorumError, match="does not allow this image"):
        replace(alone, items=(guest, quote)).require_image(["worker 1"], "the job")
