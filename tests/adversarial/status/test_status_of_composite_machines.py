"""The status knows that a service stops when one of its machine's parts is refused."""

import pytest

from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.job.service import Service
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_custodian.dry_runs.workers import _is_named
from keyquorum_custodian.trust.review import DocumentReview
from tests.support import vendor
from tests.support.scenes import changes, outlook
from tests.support.vendors import azure, clouds, composite

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path):
    made = outlook.World(tmp_path)
    made.last = {document.kind: document.digest for document in map(peek_bulletin, made.committee.founding[1:])}
    for node in made.nodes.values():
        DocumentReview(node.config).choose("automatic")
    yield made
    made.close()


def change(world, kind, body):
    world.version += 1
    committee, now = world.committee, int(world.clock())
    made = sign_bulletin(
        Bulletin(
            "demo",
            kind,
            world.version,
            now,
            now + 300 * 86400,
            body,
            cluster_id=committee.roster.cluster_id,
            replaces=world.last.get(kind, ""),
        ),
        [committee.operator.identity],
    )
    world.last[kind] = peek_bulletin(made).digest
    return made


def decide(world, kind, body):
    changes.enter(world.committee, change(world, kind, body))
    assert changes.ask(world.committee, changes=[world.last[kind]]).confirmation(world.last[kind]).outcome == "in force"


def entries(target, subjects):
    return [{"target": target, "subject": each, "reason": "test", "at": 1} for each in subjects]


def agree(world, thing):
    served, status = world.attempt(thing), world.status()
    said = status[thing.subject.id]
    assert not served
    assert not said.works


def service(world, monkeypatch, types, machine):
    committee, cls = world.committee, type(world.committee)
    manifest, made = cls.manifest, outlook.Service
    monkeypatch.setattr(outlook, "Service", lambda **k: made(**k | {"machines": (machine,)}))
    monkeypatch.setattr(cls, "manifest", lambda self, **k: manifest(self, **k, evidence_types=tuple(sorted(types))))
    ticks = iter(range(10**6, 10**7, 1000))

    def evidence(self, recipient, signing):
        nonces = {
            n: (x.windows.number(), x.windows.current_nonces()[x.windows.number()]) for n, x in committee.nodes.items()
        }
        return composite.worker_document(
            types,
            nonces,
            hpke_key=recipient.public,
            signing_key=signing.public.to_bytes(),
            quote={"clock": next(ticks)},
        )

    monkeypatch.setattr(cls, "evidence", evidence)
    thing = world.add_service()
    assert len(world.attempt(thing)) == 3
    assert world.status()[thing.subject.id].works
    return thing


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["revoked", "removed"])
@pytest.mark.parametrize("part", ["sev-snp", "nvidia-gpu", "tpm2"])
def test_a_service_needs_each_kind_of_hardware(world, monkeypatch, part, how):
    types = sorted({"sev-snp", part})
    ids = {each: composite.hardware()[each] for each in types}
    decide(world, "reference-values", vendor.reference_json() | {part: composite.reference_body()[part]})
    decide(world, "inventory", {"machines": [{**vendor.MACHINE, "hardware": ids}]})
    thing = service(world, monkeypatch, types, {"sev-snp.image": "worker"})
    if how == "revoked":
        decide(world, "revocations", {"revoked": entries("hardware", [f"{part}:{x}" for x in ids[part]]), "lifted": []})
    else:
        del ids[part]
        decide(
            world,
            "inventory",
            {"machines": [{**vendor.MACHINE, "hardware": ids or {"tdx": composite.hardware()["tdx"]}}]},
        )
    agree(world, thing)


def test_a_tpm_does_not_stand_in_for_a_revoked_chip(world, monkeypatch):
    types = ["sev-snp", "tpm2"]
    ids = {each: composite.hardware()[each] for each in types}
    decide(world, "reference-values", vendor.reference_json() | {"tpm2": composite.reference_body()["tpm2"]})
    decide(world, "inventory", {"machines": [{**vendor.MACHINE, "hardware": ids}]})
    index, value = next(iter(composite.PCRS.items()))
    thing = service(world, monkeypatch, types, {"sev-snp.image": "worker", f"tpm2.pcr{index}": value.hex()})
    decide(world, "revocations", {"revoked": entries("hardware", [f"sev-snp:{ids['sev-snp'][0]}"]), "lifted": []})
    agree(world, thing)


def with_tpm(world, monkeypatch, pcr=True):
    types = ["sev-snp", "tpm2"]
    body = vendor.reference_json() | {"tpm2": composite.reference_body()["tpm2"]}
    decide(world, "reference-values", body)
    decide(
        world, "inventory", {"machines": [{**vendor.MACHINE, "hardware": {t: composite.hardware()[t] for t in types}}]}
    )
    index, value = next(iter(composite.PCRS.items()))
    machine = {"sev-snp.image": "worker"} | ({f"tpm2.pcr{index}": value.hex()} if pcr else {})
    return body, service(world, monkeypatch, types, machine)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("pcr", [True, False])
def test_each_image_needs_the_role(world, monkeypatch, pcr):
    body, thing = with_tpm(world, monkeypatch, pcr)
    body["sev-snp"]["images"][0]["roles"] = ["worker"]
    decide(world, "reference-values", body)
    agree(world, thing)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("pcr", [True, False])
def test_a_service_stops_with_the_first_of_its_images(world, monkeypatch, pcr):
    body, thing = with_tpm(world, monkeypatch, pcr)
    images = body["sev-snp"]["images"]
    images.append(images[0] | {"name": "next", "measurement": "ab" * 48})
    end = images[0]["until"] = int(world.clock()) + 900
    decide(world, "reference-values", body)
    assert world.status()[thing.subject.id].stops_at == end + 1
    world.wait(end + 60)
    agree(world, thing)


def test_a_service_stops_when_its_pcr_is_no_longer_accepted(world, monkeypatch):
    body, thing = with_tpm(world, monkeypatch)
    index, value = next(iter(composite.PCRS.items()))
    body["tpm2"]["pcrs"][str(index)] = ["ab" * len(value)]
    decide(world, "reference-values", body)
    agree(world, thing)


@pytest.mark.parametrize(("kind", "register"), [("sev-snp", "host_data"), ("tdx", "rtmr2"), ("tdx", "mrconfigid")])
def test_an_image_fits_only_the_registers_that_it_accepts(kind, register):
    body = composite.reference_body()
    accepted = body[kind]["images"][0][register][0]
    image = next(each for each in vendor.read_reference(body).accepted_images() if each.type == kind)
    assert _is_named(image, {f"{kind}.{register}": accepted})
    assert not _is_named(image, {f"{kind}.{register}": "7e" * (len(accepted) // 2)})


def test_the_status_knows_each_measurement_that_can_be_revoked(world):
    decide(world, "reference-values", composite.reference_body())
    value = world.nodes["ch-1"].bulletins.get(REFERENCE_VALUES).value
    assert not set(value.measurements()) - {(e.type, e.name, e.measurement) for e in value.accepted_images()}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["sev-snp", "tdx", "nitro-tpm", "az-snp-vtpm", "az-tdx-vtpm"])
def test_a_key_stops_when_all_measurements_are_revoked(world, kind):
    decide(world, "reference-values", {"max_evidence_age": 600, kind: clouds.reference_body()[kind]})
    decide(world, "inventory", composite.inventory_body())
    assert world.status()["key-1"].works
    value = world.nodes["ch-1"].bulletins.get(REFERENCE_VALUES).value
    decide(
        world,
        "revocations",
        {"revoked": entries("measurement", [f"{k}:{m}" for k, _, m in value.measurements()]), "lifted": []},
    )
    assert not world.status()["key-1"].works


def azure_service(world, monkeypatch, kind, machine):
    real = composite.EvidenceDocument

    def document(**k):
        asked = composite.challenge({n.custodian: n.nonce for n in k["nonces"]})
        data = composite.report_data(k["hpke_key"], k["signing_key"], asked, composite.gpu_digest([]))
        return real(**k | {"items": (azure.item(kind, data),)})

    monkeypatch.setattr(composite, "EvidenceDocument", document)
    return service(world, monkeypatch, [kind], machine)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["role", "until", "revoked", "renamed"])
def test_a_service_stops_with_its_paravisor(world, monkeypatch, how):
    kind = azure.SNP
    body = {"max_evidence_age": 600, kind: clouds.reference_body()[kind]}
    decide(world, "reference-values", body)
    decide(world, "inventory", composite.inventory_body())
    thing = azure_service(world, monkeypatch, kind, {f"{kind}.image": "worker"})
    image = body[kind]["sev-snp"]["images"][0]
    if how == "role":
        image["roles"] = ["worker"]
    if how == "until":
        image["until"] = int(world.clock()) - 5
    if how == "renamed":
        image["name"] = "other"
    decide(world, "reference-values", body)
    if how == "revoked":
        decide(
            world, "revocations", {"revoked": entries("measurement", [f"{kind}:{image['measurement']}"]), "lifted": []}
        )
    agree(world, thing)


@pytest.mark.parametrize("name", ["guest", "worker"])
def test_status_and_gate_read_an_azure_image_alike(world, monkeypatch, name):
    kind = azure.SNP
    body = {"max_evidence_age": 600, kind: clouds.reference_body()[kind]}
    index, value = next(iter(azure.BOOT_PCRS.items()))
    body[kind]["tpm2"]["images"] = [{"name": "guest", "pcrs": {str(index): value.hex()}}]
    decide(world, "reference-values", body)
    decide(world, "inventory", composite.inventory_body())
    azure_service(world, monkeypatch, kind, {f"{kind}.pcr{index}": value.hex()})
    monkeypatch.setattr(outlook, "Service", lambda **k: Service(**k | {"machines": ({f"{kind}.image": name},)}))
    thing = world.add_service()
    served, works = len(world.attempt(thing)), world.status()[thing.subject.id].works
    assert (served, works) in ((3, True), (0, False))


@pytest.mark.parametrize("name", ["", "worker"])
def test_a_guest_ends_with_the_grace_period_of_its_pcr(world, monkeypatch, name):
    kind = azure.SNP
    body = {"max_evidence_age": 600, kind: clouds.reference_body()[kind]}
    index, value = next(iter(azure.BOOT_PCRS.items()))
    tpm = body[kind]["tpm2"]
    tpm["images"] = [
        {"name": name or "guest", "roles": ["agent"], "pcrs": {str(index): value.hex()}},
        {"name": "jobs", "roles": ["worker"], "pcrs": {str(index): "ab" * 32}},
    ]
    end = int(world.clock()) + 900
    tpm["pcrs"][str(index)] = ["ab" * 32]
    tpm["grace"] = [{"pcr": index, "value": value.hex(), "until": end}]
    decide(world, "reference-values", body)
    decide(world, "inventory", composite.inventory_body())
    thing = azure_service(
        world, monkeypatch, kind, {f"{kind}.image": name} if name else {f"{kind}.measurement": vendor.MEASUREMENT.hex()}
    )
    world.wait(end + 60)
    agree(world, thing)
