"""A plan warns if one of its documents can restrict, and another can permit."""

from types import SimpleNamespace

import pytest

from keyquorum.admin.proposals.mixed_plans import mixed_warning
from keyquorum_core.attestation.development import development_reference
from keyquorum_core.joining.documents import COORDINATORS_POLICY, CUSTODIANS_POLICY
from tests.support.boards.founded import founded, scene
from tests.support.boards.misleading_documents import MACHINE, unchanged_file

__all__ = ["founded", "scene"]

SWISS, AMERICAN = {"name": "a", "region": "ch"}, {"name": "b", "region": "us"}
IMAGE, NEW_IMAGE = {"name": "old"}, {"name": "new"}
ALICE, BOB, WORKER = {"owner alice": "a" * 64}, {"owner bob": "b" * 64}, {"worker gpu-1": "c" * 64}
RULES = {"custodians": ["ch-1"], "policies": {"a.cedar": "permit"}}


def snp(*images, minimum=1):
    return {"max_evidence_age": 600, "sev-snp": {"images": list(images), "minimum_tcb": {"Genoa": minimum}}}


CHANGES = {
    "first policy": (CUSTODIANS_POLICY, None, RULES),
    "other rules": (CUSTODIANS_POLICY, RULES, RULES | {"policies": {"a.cedar": "forbid"}}),
    "coordinator's rules": (COORDINATORS_POLICY, RULES, RULES | {"policies": {"a.cedar": "forbid"}}),
    "new custodian": (CUSTODIANS_POLICY, RULES, RULES | {"custodians": ["ch-1", "de-1"]}),
    "new machine": ("inventory", {"machines": [SWISS]}, {"machines": [SWISS, AMERICAN]}),
    "removed machine": ("inventory", {"machines": [SWISS, AMERICAN]}, {"machines": [SWISS]}),
    "moved machine": ("inventory", {"machines": [SWISS]}, {"machines": [SWISS | {"region": "us"}]}),
    "new image": ("reference-values", snp(IMAGE), snp(IMAGE, NEW_IMAGE)),
    "new simulated chip": ("reference-values", development_reference(["a"]), development_reference(["a", "b"])),
    "removed simulated chip": ("reference-values", development_reference(["a", "b"]), development_reference(["a"])),
    "other firmware": ("reference-values", snp(IMAGE), snp(IMAGE, minimum=2)),
    "new issuer": ("issuers", {}, {"ci": {"url": "https://ci.example", "keys": [{"kid": "1"}]}}),
    "new owner": ("members", ALICE, ALICE | BOB),
    "removed owner": ("members", ALICE | BOB, ALICE),
    "removed worker": ("members", ALICE | WORKER, ALICE),
}


def warning(*names):
    pairs = (CHANGES[name] for name in names)
    return mixed_warning(
        (None if old is None else SimpleNamespace(slot=slot, body=old), SimpleNamespace(slot=slot, body=new))
        for slot, old, new in pairs
    )


@pytest.mark.parametrize(
    ("names", "first", "then"),
    [
        (("other rules", "new machine"), "the policy", "the policy, the inventory"),
        (("removed owner", "other rules"), "the owners, the policy", "the policy"),
        (("removed machine", "new owner"), "the inventory", "the owners"),
        (("other firmware", "new issuer"), "the reference values", "the reference values, the issuers"),
    ],
)
def test_the_warning_names_both_steps(names, first, then):
    *_, restrict, permit = warning(*names).splitlines()
    assert restrict.startswith(f"  1. Only what restricts, in {first}. ")
    assert permit == f"  2. Then what permits, in {then}."


@pytest.mark.parametrize(
    "names",
    [
        (),
        ("other rules",),
        ("moved machine", "removed worker"),
        ("first policy", "new machine", "new owner"),
        ("new custodian", "coordinator's rules", "new image", "new machine", "new issuer"),
        ("removed machine", "removed owner"),
        ("new machine", "new simulated chip"),
        ("removed machine", "removed simulated chip"),
    ],
)
def test_one_document_or_one_direction_needs_no_warning(names):
    assert warning(*names) == ""


@pytest.mark.slow
@pytest.mark.parametrize(("owners", "warns"), [(("alice",), True), (("alice", "mallory"), False)])
def test_the_command_warns(scene, owners, warns):
    scene.plan(**unchanged_file(scene) | {"owners": scene.words(*owners)}, workers={"gpu-9": MACHINE})
    said = scene.client("olga", "cluster", "plan", scene.root / "cluster.yaml")
    assert "gpu-9" in said
    assert ("1. Only what restricts, in the owners." in said) == warns, said
