"""A new type of evidence takes its own code and one line of the table, and cannot leave a check out."""

import json
import os
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from keyquorum_core.attestation.evidence_type import EvidenceType, load_type
from keyquorum_core.evidence_types import EVIDENCE_TYPES

ROOT = Path(__file__).parents[3]
TOY = ROOT / "tests/support/toy_evidence"
LINE = '        "toy": EvidenceTypeEntry("toy", {"toy": r"[0-9a-f]{16}"}),\n'
NAMES = ("name", "cluster", "coordinator", "coordinator_name", "roster", "operators", "tls_certificate", "tls_key")


@pytest.fixture
def with_toy(tmp_path):
    """Copies of core and the worker, with the toy vendor."""
    for package in ("core/keyquorum_core", "gpu_worker/keyquorum_gpu_worker"):
        shutil.copytree(ROOT / package, tmp_path / Path(package).name)
    shutil.copytree(TOY / "core", tmp_path / "keyquorum_core/attestation/toy")
    shutil.copy(TOY / "worker.py", tmp_path / "keyquorum_gpu_worker/evidence/toy.py")
    table = tmp_path / "keyquorum_core/evidence_types.py"
    table.write_text(table.read_text().replace('        "tdx": ', LINE + '        "tdx": '))
    (tmp_path / "worker.toml").write_text("".join(f'{name} = "demo"\n' for name in NAMES) + "[toy]\n")
    return tmp_path


def use(folder):
    environment = os.environ | {"PYTHONPATH": str(folder)}
    command = [sys.executable, "-P", TOY / "use.py"]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.slow
def test_a_toy_type_takes_its_own_code_and_one_line(with_toy):
    done = use(with_toy)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "loaded": ["toy"],
        "warnings": ["toys prove nothing"],
        "development": [True, True, True],
        "accepted": ["m", "toy-image"],
        "objection": "REVOKED",
        "registers": ["toy.image", "toy.measurement"],
        "identities": [f"toy:{b'toy chip'.hex()}"],
        "revocable": [True, True],
        "inspected": (b"m" * 16).hex(),
    }


@pytest.mark.slow
@pytest.mark.parametrize("member", ["trusts_development", "check_collateral"])
def test_a_type_that_forgets_a_check_cannot_be_loaded(with_toy, member):
    module = with_toy / "keyquorum_core/attestation/toy/evidence_type.py"
    module.write_text(module.read_text().replace(f"def {member}(", "def forgotten("))
    done = use(with_toy)
    assert done.returncode == 1
    assert "abstract class Toy" in done.stderr
    assert member in done.stderr.splitlines()[-1]


def test_no_member_has_a_default():
    assert {name for name in vars(EvidenceType) if not name.startswith("_")} == EvidenceType.__abstractmethods__


@pytest.mark.parametrize("name", EVIDENCE_TYPES)
def test_each_line_of_the_table_leads_to_a_type_and_a_source(name):
    assert load_type(name).name == name
    module = import_module(f"keyquorum_gpu_worker.evidence.{EVIDENCE_TYPES[name].package}")
    assert [each.type for each in module.SOURCES].count(name) == 1


def test_each_kind_of_hardware_belongs_to_one_type():
    kinds = [kind for entry in EVIDENCE_TYPES.values() for kind in entry.hardware]
    assert len(kinds) == len(set(kinds))
