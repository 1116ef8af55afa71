"""The controls on images, processors, inspections and services, and the roles of each type of evidence."""

# mypy: ignore-errors

import json

import pytest

from keyquorum.admin.documents.bulletins import read_as
from keyquorum.admin.hardware.reference_values import add_tpm
from keyquorum_core.attestation.inventory import Inventory
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.tdx.processors import INTEL_MODELS, intel_generation
from keyquorum_core.errors import MalformedError, RefusedError
from keyquorum_core.offline.policy.controls import AMD, GENERATIONS, read_controls
from keyquorum_core.offline.policy.controls_cedar import compile_controls
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.policy.early_denials import require_possible
from keyquorum_core.policy.facts import DataFacts
from tests.support import policies as p


def engine(**controls):
    row = {"description": "x", "development_hardware": True, **controls}
    table = read_controls({"name": "x", "title": "x", "classifications": {"research": row}})
    return p.engine("\n".join(compile_controls(table).values()))


NOT_MILAN = {"excluded_processors": ["Milan"]}
NOT_SAPPHIRE = {"excluded_processors": ["SapphireRapids"]}
INSPECTED = {"inspection": {"by": ["Example AG"], "maximum_age": "180d"}}


@pytest.mark.parametrize(
    ("controls", "worker", "permitted"),
    [
        (NOT_MILAN, {"products": ("Genoa",)}, True),
        (NOT_MILAN, {"products": ("TDX", "RSA-2048")}, True),
        (NOT_MILAN, {"products": ("Milan",)}, False),
        (NOT_MILAN, {"products": ("Milan", "TDX")}, False),
        (NOT_MILAN, {"products": ("RSA-2048",)}, False),
        (NOT_MILAN, {"products": ("NitroTPM",)}, False),
        (NOT_SAPPHIRE, {"processors": ("EmeraldRapids",)}, True),
        (NOT_SAPPHIRE, {"processors": ("SapphireRapids",)}, False),
        (NOT_SAPPHIRE, {"products": ("TDX",)}, False),
        ({"images": ["a"]}, {"images": ("a",)}, True),
        ({"images": ["a"]}, {"images": ("a", "b")}, False),
        ({"images": ["a"]}, {}, False),
        (INSPECTED, {"inspected_by": "Example AG", "inspection_age_days": 180}, True),
        (INSPECTED, {"inspected_by": "Example AG", "inspection_age_days": 181}, False),
        (INSPECTED, {"inspected_by": "the host", "inspection_age_days": 0}, False),
        ({"inspection": {}}, {"inspected_by": "the host"}, True),
        ({"inspection": {}}, {}, False),
    ],
)
def test_controls_on_the_worker(controls, worker, permitted):
    request = p.release(to=p.worker(**worker), classification="research")
    assert engine(**controls).decide(request).permitted is permitted


@pytest.mark.parametrize(
    "controls",
    [{"excluded_processors": ["Milano"]}, {"inspection": {"maximum_age": "36h"}}, {"services": False, "egress": ["*"]}],
)
def test_a_control_that_would_mislead_is_refused(controls):
    with pytest.raises(MalformedError):
        engine(**controls)


def test_intels_generation_comes_from_the_fmspc():
    found = [intel_generation(bytes.fromhex(each)) for each in ("50806f000000", "b0c06f000000", "00606a000000")]
    assert found == ["SapphireRapids", "EmeraldRapids", ""]


def test_controls_know_exactly_the_generations_that_appraisals_report():
    assert set(AMD) == set(Product)
    assert set(GENERATIONS) == {*Product, *INTEL_MODELS.values()}


def foreseen(controls, data=(), **job):
    try:
        require_possible(engine(**controls).policies, p.situation(), p.job(classification="research", **job), data)
    except RefusedError as error:
        return error.next_step
    return ""


def test_services_have_a_control_of_their_own_and_a_star_keeps_its_meaning():
    assert "`services: true`" in foreseen({}, egress=("*",))
    for controls in ({"services": True}, {"egress": ["*"]}):
        assert foreseen(controls, egress=("*",)) == ""
        assert "does not mean any destination" in foreseen(controls, egress=("api.example.com:443",))


def test_only_what_no_worker_could_change_is_refused_early():
    data = [DataFacts("cohort", "hospital", "research")]
    assert foreseen({**NOT_MILAN, **INSPECTED, "providers": ["x"], "data_sets": True}, data) == ""
    assert "`data_sets: true`" in foreseen({}, data)
    assert "`regions`" in foreseen({"regions": ["CH"]}, regions=("eu",))
    assert "knows: research" in foreseen({"data_sets": True}, [DataFacts("cohort", "hospital", "reserch")])


def inventory(date):
    machine = dict.fromkeys(("name", "region", "provider", "model", "owner"), "x") | {"hardware": {"tdx": ["ab" * 16]}}
    body = {"machines": [machine | {"inspection": {"by": "Example AG", "date": date}}]}
    return Inventory.read(Bulletin("demo", "inventory", 1, 1_800_000_000, 1_900_000_000, body))  # 2027-01-15


def test_an_inspection_gets_older_and_cannot_be_in_the_future():
    (machine,) = inventory("2027-01-05").machines.values()
    assert [machine.inspection.age_days(1_800_000_000 + days * 86400) for days in (0, 1)] == [10, 11]
    for date in ("2027-01-17", "2026-02-30", "20270105"):
        with pytest.raises(MalformedError):
            inventory(date)


def test_measured_pcrs_become_images_with_roles(tmp_path):
    path = tmp_path / "values.json"
    for name, initrd in (("worker", "09"), ("agent", "0a")):
        add_tpm(path, "sha256", {0: "01" * 32, 4: "04" * 32, 9: initrd * 32}, ["00" * 8], name=name, roles=[name])
    values = read_as(REFERENCE_VALUES, path.read_bytes(), None)
    assert list(values.images()) == [("tpm2", "worker", {"worker"}), ("tpm2", "agent", {"agent"})]
    assert values.warnings() == []
    body = json.loads(path.read_text())
    del body["tpm2"]["images"][0]["pcrs"]["9"]  # it would match the agent's quotes too
    with pytest.raises(MalformedError, match="images"):
        read_as(REFERENCE_VALUES, json.dumps(body).encode(), None)
