"""Tests collateral all the way from fake vendor services on loopback to a worker's evidence and a custodian's
verdict.
"""

import base64
import json
from dataclasses import asdict, replace
from email.utils import formatdate
from itertools import repeat
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from cryptography.x509 import ocsp
from prometheus_client import CollectorRegistry

from keyquorum_coordinator.api import collateral as at_coordinator
from keyquorum_coordinator.storage.collateral_table import CollateralRow
from keyquorum_core.attestation.development import DevelopmentVendor
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem
from keyquorum_core.attestation.evidence_type import unwrapped
from keyquorum_core.attestation.inventory import Inventory
from keyquorum_core.attestation.nvidia.endorsing import ocsp_names, rim_names
from keyquorum_core.attestation.nvidia.evidence import GpuEvidence, ShownGpu
from keyquorum_core.attestation.nvidia.report import Field, read_report
from keyquorum_core.attestation.roots import AMD_ROOTS, INTEL_ROOTS
from keyquorum_core.attestation.sev_snp import verify as snp
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.tdx import verify as tdx
from keyquorum_core.collateral.bundle import CUSTODIANS, open_bundle
from keyquorum_core.collateral.endorsing import complete, endorse
from keyquorum_core.collateral.objections import check_against
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_custodian.release.appraisals import Appraisals
from keyquorum_custodian.server.calls import collateral as at_custodian
from keyquorum_custodian.trust.collateral import KeptCollateral
from keyquorum_gpu_worker.cluster import collateral as at_worker
from keyquorum_protos.v1 import collateral_pb2 as pb
from tests.support.fakes.views import for_workers
from tests.support.jobs.releases import QUORUM
from tests.support.vendor import development_chip, development_vendor, read_reference
from tests.support.vendors import azure, clouds, composite, intel_vendor, nvidia
from tests.support.vendors.collateral import BY, NEWS, NONCE, OPERATOR, SIGNER, WINDOW, bare, scene
from tests.support.vendors.vectors import vector
from tests.support.vendors.vendor_services import DAY, appoint, pcs_answers

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def test_evidence_is_accepted_with_the_bundle_whatever_the_worker_had(scene):
    assert scene.refresh().problems == {}
    assert not any(map(complete, scene.bare.items))
    for document in (scene.bare, scene.document):
        with pytest.raises(KeyquorumError):
            scene.appraise(document.to_bytes())
        once = scene.endorsed(document)
        assert scene.appraise(once).types == ("nvidia-gpu", "sev-snp", "tdx")
        assert scene.endorsed(EvidenceDocument.parse(once)) == once


def test_only_what_is_due_is_fetched_and_only_once_for_all_workers(scene):
    scene.needs(*scene.bare.items, worker="gpu-2")
    assert len(scene.refresh().files) == len(scene.services.asked)
    before = scene.envelope(CUSTODIANS)
    assert (scene.refresh().fetched, scene.services.asked, scene.envelope(CUSTODIANS)) == ([], [], before)
    scene.sleep(7 * 3600)
    kinds = {each.partition(".")[0] for each in scene.refresh().fetched}
    assert kinds == {"amd-crl", "intel-tcb", "intel-qe", "intel-crl", "intel-root-crl", "nvidia-ocsp"}


@pytest.mark.parametrize(
    "fault",
    [
        (0, b"", {}),
        (200, b"", {}),
        (200, b"<html>Sign in to the network</html>", {}),
        (200, b"\x30\x03\x0a\x01\x03", {}),  # OCSP: try later
        (200, bytes(1 + (1 << 20)), {}),
        (302, b"", {"Location": "/elsewhere"}),
        (404, b"", {}),
        (429, b"", {"Retry-After": "soon"}),
        (500, b"error", {}),
    ],
)
def test_old_files_stay_when_the_vendors_fail(scene, fault):
    first = scene.refresh()
    scene.services.faults = repeat(fault)
    assert scene.refresh(force=True).problems.keys() == first.files.keys()
    assert scene.bundle().files == first.files == {each.name: each.read_bytes() for each in scene.path.glob("files/*")}
    assert "/elsewhere" not in [path for _, path in scene.services.asked]


@pytest.mark.parametrize("after", ["40", formatdate(composite.NOW + 40, usegmt=True)])
def test_a_rate_limit_is_waited_for(scene, after):
    scene.needs(scene.bare.items[1])
    scene.services.faults = iter([(429, b"", {"Retry-After": after})])
    assert scene.refresh().problems == {}
    assert [at - composite.NOW for at, _ in scene.services.asked] == [0, 40, 41, 42]


def test_a_long_rate_limit_outlasts_the_round_and_holds_up_no_other_vendor(scene):
    scene.needs(*scene.bare.items[1:])
    scene.services.faults = iter([(429, b"", {"Retry-After": "3600"})])
    assert len(scene.refresh().fetched) == 4
    assert "next try" in scene.refresh().problems["amd-chain.Milan.vcek"]
    assert scene.services.asked == []
    scene.sleep(3600)
    assert scene.refresh().problems == {}


def test_answers_that_are_forged_old_or_for_another_machine_replace_nothing(scene):
    first, vendor, services = scene.refresh(), development_vendor(), scene.services
    other = vendor.chip(now=composite.NOW - DAY)
    services.amd(vendor, replace(development_chip(), endorsements=other.endorsements), age=DAY)
    services.answers |= pcs_answers(intel_vendor.IntelVendor().members(), intel_vendor.FMSPC.hex())
    genuine = pcs_answers(intel_vendor.intel_vendor().members(), intel_vendor.FMSPC.hex())
    path, (body, headers) = next(iter(genuine.items()))
    services.answers[path] = body.replace(b"UpToDate", b"Revoked"), headers
    second = scene.refresh(force=True)
    assert {name.partition(".")[0]: why.partition(":")[0] for name, why in second.problems.items()} == {
        "amd-key": "PROVENANCE",
        "amd-crl": "ROLLBACK",
        "intel-tcb": "SIGNATURE",
        "intel-qe": "ROOT_NOT_PINNED",
        "intel-crl": "ROOT_NOT_PINNED",
        "intel-root-crl": "SIGNATURE",
    }
    assert all(second.files[name] == first.files[name] for name in second.problems)


def test_the_operator_chooses_intels_tcb_data_and_a_new_choice_applies_at_once(scene):
    def choose(setting):
        scene.services.settings = [f"intel_tcb = {setting}"]
        made = scene.refresh()
        signed = json.loads(made.files["intel-qe"])["qe_identity"]
        return json.loads(signed)["tcbEvaluationDataNumber"], len(made.fetched), len(made.problems)

    scene.services.intel(number=17)
    scene.services.intel("update=early", number=20, issued=scene.now - 60)
    scene.services.intel("tcbEvaluationDataNumber=19", number=19)
    scene.services.intel("tcbEvaluationDataNumber=18", number=17)  # a mirror that ignores the number
    assert choose('"standard"')[0] == 17
    assert [choose('"early"'), choose('"early"'), choose(19), choose(18)] == [
        (20, 2, 0),
        (20, 0, 0),
        (19, 2, 0),
        (19, 0, 2),
    ]
    for wrong in ('"newest"', '"19"', 0, "true"):
        with pytest.raises(KeyquorumError, match="intel_tcb"):
            choose(wrong)


def test_the_product_of_an_old_report_is_found_and_a_broken_worker_stops_no_other(scene):
    milan = development_vendor()
    genoa = DevelopmentVendor.create(now=scene.now, product=Product.GENOA, ark_key=milan.ask_key, ask_key=milan.ark_key)
    chip = genoa.chip(now=scene.now)
    scene.services.amd(genoa, chip)
    item = EvidenceItem("sev-snp", chip.sign_report(bytes(64), bytes(48), version=2), ())
    scene.needs(item)
    scene.needs(EvidenceItem("tdx", b"nonsense", ()), worker="broken")
    assert list(scene.refresh().problems) == ["worker:broken"]
    assert endorse(item, scene.bundle().files, int(scene.now)).endorsements[:3] == chip.endorsements
    scene.refresh()
    assert scene.services.asked == []


def test_real_evidence_verifies_with_the_vendors_real_files(scene):
    scene.now = now = 1_751_328_000
    scene.appointment, scene.services.roots = appoint(SIGNER, [OPERATOR], now), set()
    report = snp.read_report(vector("sev_snp/report_milan.hex"))
    key = f"{snp.parse_report(report).chip_id.hex()}?blSPL=03&teeSPL=00&snpSPL=08&ucodeSPL=115"
    scene.services.answers = pcs_answers(json.loads(vector("tdx/tdx_quote_collateral.json")), "b0c06f000000") | {
        "/amd/vcek/v1/Milan/cert_chain": (vector("sev_snp/ask_ark_milan.pem"), {}),
        f"/amd/vcek/v1/Milan/{key}": (vector("sev_snp/vcek_milan.der"), {}),
    }
    shown = {"sev-snp": report, "az-snp-vtpm": vector("azure/snp_vtpm_evidence.json"), "tdx": vector("tdx/tdx_quote")}
    scene.needs(*(items := [bare(EvidenceItem(*each, ())) for each in shown.items()]))
    assert list(scene.refresh().problems) == ["amd-crl.Milan.vcek"]  # there is no sample of it
    *amd, intel = (unwrapped(endorse(each, scene.bundle().files, now)) for each in items)
    assert tdx.verify(intel.evidence, intel.endorsements[0], pinned_roots=INTEL_ROOTS, now=now).tcb_status == "UpToDate"
    for each in amd:
        assert (
            snp.verify(each.evidence, each.endorsements, pinned_roots=AMD_ROOTS, now=composite.NOW).product == "Milan"
        )


def test_a_rim_that_nvidia_lacks_calls_for_another_version(scene):
    report = nvidia.gpu().report({Field.DRIVER_VERSION: b"580.1\0"})
    evidence = GpuEvidence(nvidia.SETTINGS, (ShownGpu(report, nvidia.gpu().chain.ders),))
    scene.needs(EvidenceItem("nvidia-gpu", evidence.to_bytes(), ()))
    assert "Install a driver" in scene.refresh().problems["nvidia-rim.NV_GPU_DRIVER_GH100_580.1"]


@pytest.mark.quick
def test_real_devices_name_their_rims():
    gpus = [read_report(vector(f"nvidia/{each}_report.txt")) for each in ("hopper_535.86.09", "blackwell_575.32")]
    switch = base64.b64decode(json.loads(vector("nvidia/switch_ls10_evidence.json"))[0]["evidence"])
    *shown, last = (ShownGpu(each, nvidia.gpu().chain.ders) for each in (*gpus, switch))
    names = rim_names(EvidenceItem("nvidia-gpu", GpuEvidence(nvidia.SETTINGS, tuple(shown), (last,)).to_bytes(), ()))
    assert {each.partition(".NV_")[2] for each in names} >= {
        "GPU_DRIVER_GH100_535.86.09",
        "GPU_VBIOS_1010_0200_882_96005E0001",
        "GPU_CC_DRIVER_GB100_575.32",
        "SWITCH_BIOS_5612_0002_890_9610550001",
    }


@pytest.mark.parametrize("news", NEWS)
def test_a_host_cannot_hide_a_revocation_behind_older_collateral(scene, news):
    publish, reason = NEWS[news]
    scene.refresh()
    old = scene.endorsed(scene.bare)
    check_against(scene.bundle(CUSTODIANS), old, scene.reference, int(scene.now))
    publish(scene.services)
    assert scene.refresh(force=True).problems == {}
    scene.needs()  # nor by saying that it has no such hardware any more
    scene.refresh()
    scene.appraise(old)
    with pytest.raises(KeyquorumError) as caught:
        check_against(scene.bundle(CUSTODIANS), old, scene.reference, int(scene.now))
    assert caught.value.reason is reason


def test_nor_behind_an_exception_that_waiting_reference_values_have_ended(scene):
    scene.refresh()
    old, body = scene.endorsed(scene.bare), composite.reference_body()
    body["tdx"] = body["tdx"] | {"tcb_exceptions": [{"status": "OutOfDate", "until": composite.NOW + DAY}]}
    NEWS["intel level"][0](scene.services)
    scene.refresh(force=True)
    inventory = Inventory.read(Bulletin("demo", "inventory", 1, 0, 1, composite.inventory_body()))
    references = [read_reference(body)]
    windows, keystore = Mock(current_nonces=lambda: {WINDOW: NONCE}), Mock(appraisal=lambda *_: None)
    kept = Mock(bundle=scene.bundle(CUSTODIANS), digest=bytes(32))
    appraisals = Appraisals(for_workers(references, inventory), "ch-1", windows, keystore, Mock(), (), kept, str)
    appraisals.appraise(old, b"", ["tdx"], int(scene.now))
    references.append(scene.reference)
    with pytest.raises(KeyquorumError) as caught:
        appraisals.appraise(old, b"", ["tdx"], int(scene.now))
    assert caught.value.reason is Reason.TCB


def test_a_stolen_signing_key_cannot_revoke_machines(scene):
    scene.services.intel(issued=scene.now + 1)
    files, vendor, now = scene.refresh().files, development_vendor(), int(scene.now)
    shown = replace(
        scene.document, items=(*EvidenceDocument.parse(scene.endorsed(scene.bare)).items[:2], scene.document.items[2])
    )
    device, issuer = nvidia.gpu().chain.links[1:3]
    (name,) = ocsp_names([device.certificate, issuer.certificate])
    forged = {each: data.replace(b"UpToDate", b"Revoked") for each, data in files.items()} | {
        "amd-crl.Milan.vcek": replace(vendor, ark_key=vendor.ask_key).revocation_list(vendor.ask, now=now),
        name: nvidia.ocsp_response(
            device, issuer, responder=device, status=ocsp.OCSPCertStatus.REVOKED, this_update=now, next_update=now + 9
        ),
    }
    bundle = open_bundle(scene.signed(CUSTODIANS, forged, 1), BY, now)
    assert b"Revoked" in endorse(shown.items[2], bundle.current(now), now).endorsements[0]
    check_against(bundle, shown.to_bytes(), scene.reference, now)


@pytest.mark.parametrize("words", ["CertRevoked", "No matching TCB level", "QE MRSIGNER mismatch"])
@pytest.mark.parametrize("name", [f"intel-tcb.{intel_vendor.FMSPC.hex()}", "intel-qe"])
def test_nor_with_a_file_that_the_verifying_library_quotes_in_its_error(scene, name, words):
    scene.refresh()
    shown, now = scene.endorsed(scene.bare), int(scene.now)
    scene.services.intel(number=19)
    forged = {name: scene.refresh(force=True).files[name].replace(b"UpToDate", words.encode())}
    check_against(open_bundle(scene.signed(CUSTODIANS, forged, 1), BY, now), shown, scene.reference, now)
    # A worker that is given the file presents it. Only this reason puts no one in quarantine.
    items = EvidenceDocument.parse(shown).items
    with pytest.raises(KeyquorumError) as caught:
        scene.appraise(replace(scene.document, items=(*items[:2], endorse(items[2], forged, now))).to_bytes())
    assert caught.value.reason is Reason.SIGNATURE


def test_a_new_date_does_not_make_an_earlier_tcb_recovery_newer(scene):
    def check(**changes):
        scene.services.intel(levels=[intel_vendor.tcb_level("OutOfDate")], **changes)
        assert scene.refresh(force=True).problems == {}
        check_against(scene.bundle(CUSTODIANS), scene.document.to_bytes(), scene.reference, int(scene.now))

    with pytest.raises(KeyquorumError, match="TCB"):
        check(number=19, issued=intel_vendor.NOW - 2 * DAY)
    check(number=17)


@pytest.mark.parametrize(("kind", "news"), [(azure.SNP, "amd key"), (azure.TDX, "intel level")])
def test_an_azure_vm_gets_collateral_and_can_be_revoked(scene, kind, news):
    scene.needs(item := bare(azure.item(kind, clouds.BINDING.report_data)))
    assert scene.refresh().problems == {}
    endorsed = endorse(item, scene.bundle().files, composite.NOW)
    assert (complete(item), complete(endorsed), clouds.appraised(endorsed).types) == (False, True, (kind,))
    shown = replace(scene.document, items=(endorsed,)).to_bytes(), read_reference(clouds.reference_body())
    check_against(scene.bundle(CUSTODIANS), *shown, int(scene.now))
    publish, reason = NEWS[news]
    scene.sleep(60)
    publish(scene.services)
    scene.refresh(force=True)
    with pytest.raises(KeyquorumError, match=reason):
        check_against(scene.bundle(CUSTODIANS), *shown, int(scene.now))


def test_a_custodian_takes_no_older_or_foreign_bundle_also_after_a_restart(scene):
    def started():
        return KeptCollateral(scene.path / "kept.json", BY, SimpleNamespace(accepted=lambda kind: None), scene.clock)

    scene.refresh()
    started().take(scene.envelope(CUSTODIANS))
    thief = Identity.generate()
    for envelope, why in (
        (scene.signed(CUSTODIANS, {}, 1), "ROLLBACK"),
        (scene.envelope("worker.gpu-1"), "for another recipient"),
        (scene.signed(CUSTODIANS, {}, 2**50, thief, appoint(thief, [thief], composite.NOW)), "SIGNATURE"),
    ):
        with pytest.raises(KeyquorumError, match=why):
            started().take(envelope)
    for days, words in ((22, ""), (24, "AMD's revocation list expires at 2026-03-31"), (31, "list EXPIRED")):
        scene.now = composite.NOW + days * DAY
        said = " ".join(started().warnings())
        assert words in said if words else not said
    # A new appointment overrules any version that the earlier key signed.
    started().take(scene.signed(CUSTODIANS, {}, 1, SIGNER, appoint(SIGNER, [OPERATOR], scene.now, version=2)))
    assert started().bundle.rank == (2, 1)
    # The ledger's appointment counts before a bundle of its signer has come, and after the file is lost.
    (scene.path / "kept.json").unlink()
    appointment = appoint(SIGNER, [OPERATOR], scene.now, version=2)
    second = scene.signed(CUSTODIANS, {}, 2, SIGNER, appointment)
    for version in "13":
        with pytest.raises(KeyquorumError, match="appointed another collateral signer"):
            started().take(second, SimpleNamespace(value=version, digest="3" * 64))
    started().take(second, SimpleNamespace(value="2", digest=peek_bulletin(appointment).digest))


def appointed(signer, cluster_id):
    """An appointment of version 1."""
    made = peek_bulletin(appoint(signer, [OPERATOR], composite.NOW))
    return sign_bulletin(replace(made, cluster_id=cluster_id), [OPERATOR])


@pytest.mark.parametrize("own_id", ["a" * 64, ""], ids=["new", "upgraded"])
def test_a_pilots_signer_does_not_pass_for_the_one_with_the_same_version(scene, own_id):
    def started(cluster_id):
        return KeptCollateral(scene.path / "kept.json", replace(BY, cluster_id=cluster_id), None, scene.clock)

    own, pilot = appointed(SIGNER, own_id), Identity.generate()
    started(own_id).take(scene.signed(CUSTODIANS, {}, 1, SIGNER, own))
    with pytest.raises(KeyquorumError, match="has no cluster id"):
        started("a" * 64).take(scene.signed(CUSTODIANS, {}, 2**50, pilot, appointed(pilot, "")))
    started("a" * 64).take(scene.signed(CUSTODIANS, {}, 2, SIGNER, own))


@pytest.mark.quick
def test_of_two_appointments_with_one_version_only_the_ledgers_counts(scene):
    kept, thief = KeptCollateral(scene.path / "kept.json", BY, None, scene.clock), Identity.generate()
    stolen = scene.signed(CUSTODIANS, {}, 2**50, thief, appointed(thief, ""))
    in_ledger = SimpleNamespace(value="1", digest=peek_bulletin(scene.appointment).digest)
    kept.take(stolen)
    kept.take(scene.signed(CUSTODIANS, {}, 2), in_ledger)
    for envelope in (stolen, scene.signed(CUSTODIANS, {}, 1)):
        with pytest.raises(KeyquorumError, match="ROLLBACK"):
            kept.take(envelope, in_ledger)


@pytest.mark.quick
@pytest.mark.parametrize("lie", [{"amd-crl": 1}, {"amd-crl": 900 * DAY}, {}])
def test_one_custodian_neither_causes_nor_hides_a_warning_of_old_collateral(lie):
    fanout = SimpleNamespace(roster=SimpleNamespace(quorum_of=lambda: QUORUM))
    service = at_coordinator.CollateralService(None, fanout, CollectorRegistry(), None, None)
    service._kept = {name: pb.KeptCollateral(max_ages={"amd-crl": 40 * DAY}) for name in QUORUM.ids}
    service._kept[QUORUM.ids[0]] = pb.KeptCollateral(max_ages=lie)
    span = pb.CollateralSpan(kind="amd-crl", issued_at=0, expires_at=900 * DAY)
    states = {"gpu-1": pb.CollateralState(spans=[span]).SerializeToString()}
    assert [len(service._of_workers(states, days * DAY)) for days in (1, 39)] == [0, 1]


async def test_a_stopped_worker_that_lacked_collateral_no_longer_fails_the_status(running):
    service, now = running.server.collateral, int(running.server.clock())
    state = pb.CollateralState(missing=["sev-snp"]).SerializeToString()
    rows = [
        CollateralRow(audience="worker:running", state=state, seen_at=now),
        CollateralRow(audience="worker:stopped", state=state, seen_at=now - 600),
        CollateralRow(audience="worker:complete", seen_at=now),
    ]
    await running.server.database.write(lambda session: session.add_all(rows))
    await service.look()
    assert service.lacking == {"running"}


def test_metrics_show_the_first_end(scene):
    scene.needs(scene.bare.items[1])
    scene.refresh()
    span, registry = scene.bundle().spans["amd-crl.Milan.vcek"], CollectorRegistry()
    bulletins = SimpleNamespace(accepted=lambda kind: SimpleNamespace(value=scene.reference))
    kept = KeptCollateral(scene.path / "bundles/custodians.json", BY, bulletins, scene.clock)
    at_custodian.CollateralStoreService(kept, None, None, None, registry, None)
    too_old = span.issued_at + scene.reference.section("sev-snp").max_revocation_age
    assert registry.get_sample_value("keyquorum_custodian_collateral_expires") == too_old

    service = at_coordinator.CollateralService(None, None, registry, scene.clock, None)
    states = {"gpu-1": pb.CollateralState(spans=[asdict(span)]).SerializeToString()}
    assert [len(service._of_workers(states, span.expires_at - days * DAY)) for days in (8, 7)] == [0, 1]
    assert registry.get_sample_value("keyquorum_coordinator_collateral_expires", {"kind": "amd-crl"}) == span.expires_at


async def test_a_worker_waits_for_its_bundle_and_keeps_it_against_the_coordinator(scene, monkeypatch):
    monkeypatch.setattr(at_worker, "_EVERY", 0)
    scene.refresh()
    worker = at_worker.DeliveredCollateral("gpu-1", scene.clock)
    roster = SimpleNamespace(
        cluster="demo",
        cluster_id="",
        operator_threshold=1,
        operators=[SimpleNamespace(name="olga", identity=OPERATOR.public)],
    )

    async def offer(envelope):
        async def once(*_, timeout):
            return pb.CollateralBundle(envelope=envelope)

        await worker.follow(SimpleNamespace(once=once, collateral=SimpleNamespace(Exchange=None)), roster)

    assert tuple(map(worker.endorse, scene.bare.items)) == scene.bare.items
    await offer(b"")
    with pytest.raises(KeyquorumError, match=r"no collateral .* nvidia-gpu, sev-snp, tdx"):
        worker.require()
    for envelope in (
        scene.envelope("worker.gpu-1"),
        scene.signed("worker:gpu-1", {}, 1),
        scene.envelope(CUSTODIANS),
        b"x",
    ):
        await offer(envelope)
        worker.require()
        assert scene.appraise(replace(scene.bare, items=tuple(map(worker.endorse, scene.bare.items))).to_bytes())
