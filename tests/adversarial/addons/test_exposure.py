"""Every type of evidence has roles, and names its machine so that a lying coordinator cannot hide a release."""

# mypy: ignore-errors

import asyncio
import hashlib
import json
from dataclasses import replace

import pytest
from sqlalchemy import create_engine, func, select
from sqlalchemy.orm import Session

from keyquorum.addons.audit.exposure import Suspect, WorkerReleases, exposure
from keyquorum_coordinator.jobs.releasing import evidence as store
from keyquorum_coordinator.storage.evidence_tables import EvidencePieceRow
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.identities import SHARED_HOST, identities_in
from keyquorum_core.errors import RefusedError, StateError
from keyquorum_core.release.protocol import ReleaseEntry
from tests.support import vendor
from tests.support.vendors import azure, clouds, composite

NONCES = {"ch-1": (clouds.NONCE.window, clouds.NONCE.nonce)}
KEYS = {"hpke_key": clouds.BINDING.hpke_key, "signing_key": clouds.BINDING.signing_key}
DATA = "da" * 32


def document(*types, **changes):
    return composite.worker_document(types, NONCES, **KEYS | changes)


def items_of(kind):
    if kind in (azure.SNP, azure.TDX):
        return [azure.item(kind, clouds.BINDING.report_data)]
    return [clouds.nitro_tpm()] if kind == "nitro-tpm" else EvidenceDocument.parse(document(kind)).items


def with_roles(kind):
    body = json.loads(json.dumps(clouds.reference_body()))
    section = body[kind].get("tpm2", body[kind])
    if "bank" in section:
        section["images"] = [{"pcrs": {"4": section["pcrs"]["4"][0]}}]
    section["images"][0] |= {"name": "the agent", "roles": ["agent"]}
    return body


@pytest.mark.parametrize("kind", ["sev-snp", "tdx", "tpm2", "nitro", "nitro-tpm", azure.SNP, azure.TDX])
def test_each_type_has_roles_and_an_auditor_reads_the_hardware_that_custodians_do(kind):
    items = tuple(items_of(kind))
    assert clouds.appraised(*items).roles == {"agent", "worker"}
    appraisal = clouds.appraised(*items, reference=with_roles(kind))
    assert (appraisal.roles, appraisal.images) == ({"agent"}, ("the agent",))
    sent = EvidenceDocument((clouds.NONCE,), *KEYS.values(), items).to_bytes()
    assert identities_in(sent) == set(appraisal.hardware)


def test_accepted_pcr_values_that_are_no_image_are_refused():
    body = with_roles("tpm2")
    body["tpm2"]["pcrs"]["4"].append("77" * 32)
    body["tpm2"]["images"][0]["pcrs"]["4"] = "77" * 32
    with pytest.raises(RefusedError, match="do not belong to one image"):
        clouds.appraised(*items_of("tpm2"), reference=body)


def test_gpus_are_found_by_their_serials():
    found = {str(each) for each in identities_in(document("nvidia-gpu", "sev-snp"))}
    assert {f"nvidia-gpu:{each}" for each in composite.hardware()["nvidia-gpu"]} < found


def release(job, evidence, time=1000, **more):
    digest = hashlib.sha256(evidence).hexdigest()
    return ReleaseEntry(job * 26, "00" * 32, "11" * 32, digest, "demo", 1, time, "worker", **more)


def audit(leaves, answer, other=None):
    machines = composite.inventory_body({"name": "other", "hardware": {"tdx": composite.hardware()["tdx"]}})
    machines["machines"][1]["hardware"] = other or machines["machines"][1]["hardware"]
    releases = WorkerReleases(begin=1000)
    releases.add(0, [each.to_bytes() for each in leaves])

    async def fetch(digest):
        return answer(digest)

    suspect = Suspect.named(vendor.MACHINE["name"], [vendor.read_inventory(machines)])
    return [
        (each.id[0], each.kind, each.data_sets, each.certain)
        for each in asyncio.run(exposure(releases, suspect, fetch))
    ]


def test_a_coordinator_can_make_the_list_longer_but_never_shorter():
    here, there = document("sev-snp"), document("tdx")
    honest = {hashlib.sha256(each).hexdigest(): each for each in (here, there)}.get
    leaves = [
        release("a", here, time=879),
        release("b", here, time=880, data=(DATA,)),  # dated back as far as custodians accept
        release("c", here, egress=("*",)),
        release("d", there),
    ]
    truth = [("b", "job", (DATA,), True), ("c", "service", (), True)]
    assert audit(leaves, honest) == truth
    everything = [(*each[:3], False) for each in [*truth, ("d", "job", ())]]
    assert audit(leaves, lambda digest: b"") == everything
    assert audit(leaves, lambda digest: there) == everything[:2]
    # It writes a leaf without the data set first, which custodians refuse.
    assert truth[0] in audit([replace(leaves[1], data=()), *leaves], honest)
    # It withholds the inventory that says whose hardware this is.
    assert audit(leaves, honest, other={"tdx": ["cd" * 16]}) == [*truth, everything[2]]


def test_an_unknown_machine_is_refused_with_the_known_ones():
    with pytest.raises(StateError) as caught:
        Suspect.named("typo", [vendor.read_inventory(composite.inventory_body())])
    assert caught.value.expected == vendor.MACHINE["name"]


def test_the_coordinator_stores_shared_parts_once_and_keeps_them_while_they_are_used():
    first, second = document("sev-snp"), document("sev-snp", bound=bytes(64))
    digests = [hashlib.sha256(each).hexdigest() for each in (first, second)]
    engine, size = create_engine("sqlite://"), select(func.sum(func.length(EvidencePieceRow.content)))
    EvidencePieceRow.__table__.create(engine)
    with Session(engine) as session:
        store.keep_all([first], 0, session)
        before = session.scalar(size)
        store.keep_all([second], 86400, session)
        assert session.scalar(size) - before < len(second) / 2
        assert [store.find(each, session) for each in digests] == [first, second]
        store.forget_old((store.KEPT_DAYS + 1) * 86400, session)
        assert [store.find(each, session) for each in digests] == [b"", second]
    engine.dispose()


@pytest.mark.parametrize(
    ("hardware", "verdict"), [("sev-snp:" + "ab" * 64, None), ("sev-snp-vlek:cloud", None), ("tdx:" + "ab" * 16, False)]
)
def test_a_shared_host_can_be_any_amd_machine(monkeypatch, hardware, verdict):
    monkeypatch.setattr("keyquorum.addons.audit.exposure.identities_in", lambda document: frozenset({SHARED_HOST}))
    assert Suspect.named(hardware, []).made(b"", hashlib.sha256(b"").hexdigest()) is verdict
