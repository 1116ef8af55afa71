"""A worker and a custodian that get collateral from the vendors' services."""

import hashlib
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum.addons.collateral.folder import CollateralFolder
from keyquorum.addons.collateral.refresh import RefreshRound
from keyquorum.addons.collateral.web import Web
from keyquorum_core.attestation.appraisal import appraise
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.inventory import Inventory
from keyquorum_core.attestation.nvidia.report import parse_report
from keyquorum_core.attestation.reference import ReferenceValues
from keyquorum_core.collateral.bundle import CUSTODIANS, Signers, open_bundle, sign_bundle
from keyquorum_core.collateral.endorsing import endorse
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.release.protocol import WINDOW_SECONDS
from keyquorum_custodian.release.appraisals import Appraisals
from keyquorum_custodian.trust.collateral import KeptCollateral
from keyquorum_protos.v1 import collateral_pb2 as pb
from tests.support.fakes.views import for_workers
from tests.support.vendor import development_chip, development_vendor
from tests.support.vendors import composite, intel_vendor, nvidia
from tests.support.vendors.vendor_services import appoint, vendor_services

OPERATOR, SIGNER = Identity.generate(), Identity.generate()
BY = Signers("demo", {"olga": OPERATOR.public}, 1)
WINDOW, NONCE = composite.NOW // WINDOW_SECONDS, bytes(32)


def bare(item):
    return replace(item, endorsements=(b"{}",) if "tdx" in item.type else ())


class Scene:
    """One machine with hardware of all three vendors. Time passes only while the refresh waits."""

    def __init__(self, path):
        self.path, self.now = path, composite.NOW
        made = composite.worker_document(("nvidia-gpu", "sev-snp", "tdx"), {"ch-1": (WINDOW, NONCE)}, gpus=((0, 1),))
        self.document = EvidenceDocument.parse(made)
        self.bare = replace(self.document, items=tuple(map(bare, self.document.items)))
        self.appointment = appoint(SIGNER, [OPERATOR], self.now)
        body = composite.reference_body()
        for name in ("sev-snp", "nvidia-gpu"):
            body[name] = body[name] | {"revocation": "required"}
        self.reference = ReferenceValues.read(Bulletin("demo", "reference-values", 1, 0, 1, body))

    def clock(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def needs(self, *items, worker="gpu-1"):
        (self.path / "workers").mkdir(exist_ok=True)
        samples = [{"type": each.type, "evidence": each.evidence} for each in items]
        (self.path / "workers" / f"{worker}.needs").write_bytes(pb.CollateralNeeds(items=samples).SerializeToString())

    def refresh(self, force=False):
        self.services.configure(self.path, self.appointment)
        self.services.asked.clear()
        folder = CollateralFolder(self.path)
        made = RefreshRound(folder, Web(folder, self.clock, self.sleep), SIGNER, BY, force=force)
        made.run()
        return made

    def envelope(self, name):
        return (self.path / "bundles" / f"{name}.json").read_bytes()

    def bundle(self, name="worker.gpu-1"):
        return open_bundle(self.envelope(name), BY, int(self.now))

    def endorsed(self, document):
        files, now = self.bundle().files, int(self.now)
        return replace(document, items=tuple(endorse(each, files, now) for each in document.items)).to_bytes()

    def appraise(self, data):
        inventory = Inventory.read(Bulletin("demo", "inventory", 1, 0, 1, composite.inventory_body()))
        asked = {"required_types": ["tdx"], "own_id": "ch-1", "current_nonces": {WINDOW: NONCE}}
        return appraise(data, self.reference, inventory, now=int(self.now), **asked)

    def signed(self, audience, files, version, signer=SIGNER, appointment=None):
        return sign_bundle(audience, files, appointment or self.appointment, signer, version=version, now=int(self.now))


@pytest.fixture
def scene(tmp_path, monkeypatch):
    made, maker = Scene(tmp_path), nvidia.rim_maker()
    rims = {
        f"NV_GPU_DRIVER_GH100_{nvidia.DRIVER}": maker.driver,
        parse_report(nvidia.gpu().report()).vbios_rim_id: maker.vbios,
    }
    with vendor_services(monkeypatch, made.clock) as made.services:
        made.services.amd(development_vendor(), development_chip())
        made.services.intel()
        made.services.nvidia(rims, maker.chain, nvidia.gpu(0).chain, nvidia.gpu(1).chain)
        made.needs(*made.bare.items)
        yield made


NEWS = {
    "amd key": (lambda at: at.amd(development_vendor(), development_chip(), development_vendor().ask), Reason.REVOKED),
    "intel level": (lambda at: at.intel(levels=[intel_vendor.tcb_level("OutOfDate")]), Reason.TCB),
    "intel key": (lambda at: at.intel(revoked_pck=(intel_vendor.intel_vendor().pck.serial_number,)), Reason.REVOKED),
    "gpu": (lambda at: at.revoked.add(nvidia.gpu(1).chain.ders[1]), Reason.REVOKED),
    "rim": (lambda at: at.revoked.add(nvidia.rim_maker().chain.ders[0]), Reason.REVOKED),
}
NOW = composite.NOW


class Custodian:
    """A custodian's real appraisals and collateral, with stand-ins for its keystore and documents."""

    def __init__(self, scene):
        inventory = Inventory.read(Bulletin("demo", "inventory", 1, 0, 1, composite.inventory_body()))
        windows, keystore = Mock(current_nonces=lambda: {WINDOW: NONCE}), Mock(appraisal=lambda *_: None)
        self.scene, self.kept = scene, KeptCollateral(scene.path / "kept.json", BY, Mock(), scene.clock)
        self.appraisals = Appraisals(
            for_workers([scene.reference], inventory), "ch-1", windows, keystore, Mock(), (), self.kept, str
        )

    def refresh(self):
        assert self.scene.refresh(force=True).problems == {}
        self.kept.take(self.scene.envelope(CUSTODIANS))

    def appraise(self, shown):
        return self.appraisals.appraise(shown, hashlib.sha256(shown).digest(), ["tdx"], int(self.scene.now))
