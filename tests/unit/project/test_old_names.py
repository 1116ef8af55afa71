"""Programs that import the modules of release 0.2 by their paths keep working."""

from __future__ import annotations

import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
RELEASED: dict[str, list[str]] = json.loads((ROOT / "tests/data/release_2/modules.json").read_text())
TABLES = [import_module(f"{path.parts[-3]}.legacy.moved") for path in ROOT.glob("[!.]*/keyquorum*/legacy/moved.py")]
TABLES.append(import_module("keyquorum_admission.legacy.moved"))
GONE_MODULES = {
    "keyquorum_core.attestation.tpm2.repeats": "a shortcut inside `tpm2.verify`, which gives the same results",
    "keyquorum_protos.wire.help_texts": "it adjusted Typer's help, which no command shows any more",
}
GONE_NAMES = {
    "keyquorum.jobs.queue.require_priority": "`require_retained` checks all that a coordinator must keep of a job",
    "keyquorum_coordinator.jobs.uncommitted.idle_since": "a part of one query",
    "keyquorum_admission.agent.add_agent": "a step of `mutate`, with other arguments now",
    "keyquorum_core.attestation.appraisal.SUPPORTED_TYPES": "`evidence_types` lists the types without loading them",
    "keyquorum_core.attestation.appraisers.APPRAISERS": "the same",
    "keyquorum_core.collateral.needs.VENDORS": "each evidence type says what it needs",
    "keyquorum_core.collateral.needs.inner": "the same",
    "keyquorum_core.datasets.sealing_key.operators_fingerprint": "now the property `SealingKey.operators`",
    "keyquorum_custodian.ledger.witness.NOWHERE": "a default of the release request, now in `decide`",
}


CHANGEABLE = (
    # Their checks have moved to `decide` and have other arguments now, so no alias would fit.
    *(f"keyquorum_custodian.{each}." for each in ("ceremonies", "keys", "release", "trust")),
    # Every sandbox and every service imports this package, so it loads no table of aliases.
    "keyquorum_gpu_worker.",
)
"""The API reference calls these packages changeable."""


def is_group_of_commands(module: str, name: str) -> bool:
    """Commands are in tables now. Other distributions get the whole tree through their entry point, as before."""
    return ".cli." in module and name.endswith("app")


def python(program: str) -> str:
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_module_and_every_exported_name_is_still_there() -> None:
    """If this fails after a move or a new name, add a line to the distribution's ``legacy/moved.py``."""
    missing = set()
    for path, names in RELEASED.items():
        try:
            module = import_module(path)
        except ModuleNotFoundError as error:
            if not (error.name or "").startswith("keyquorum"):
                raise
            missing.add(path)
            continue
        lost = [name for name in names if not hasattr(module, name) and not is_group_of_commands(path, name)]
        missing |= {f"{path}.{name}" for name in lost}
    assert {each for each in missing if not each.startswith(CHANGEABLE)} == {*GONE_MODULES, *GONE_NAMES}


@pytest.mark.slow
def test_every_form_of_import_gives_the_present_module() -> None:
    python("""
import keyquorum.operators.keys
from keyquorum.inbox import Inbox
from keyquorum.inbox.decisions import Inbox as same
from keyquorum.operators import policies
from keyquorum_core.release.key_request import peek_asked, peek_request
from keyquorum_protos.wire import tls
from keyquorum_protos.wire.tracing import Span
import keyquorum.admin.policies.sources, keyquorum.cluster.keys, keyquorum_runtime.tls.connections
import keyquorum_runtime.tracing

assert keyquorum.operators.keys is keyquorum.cluster.keys
assert keyquorum.cluster.keys.__spec__.name == "keyquorum.cluster.keys"
assert policies is keyquorum.admin.policies.sources
assert tls is keyquorum_runtime.tls.connections
assert Span is keyquorum_runtime.tracing.Span
assert Inbox is same
assert peek_asked is peek_request
""")


@pytest.mark.parametrize("path", ["keyquorum.operators.nothing", "keyquorum.profile.nothing", "keyquorum.nothing"])
def test_a_path_that_never_existed_is_not_found(path: str) -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module(path)


def test_the_tables_load_no_other_module() -> None:
    loaded = python("import sys, keyquorum, keyquorum_protos, keyquorum_custodian; print(*sys.modules)").split()
    inner = {name.split(".", 1)[1] for name in loaded if name.startswith("keyquorum") and "." in name}
    assert inner == {"legacy", "legacy.moved", "legacy.old_names"}


@pytest.mark.slow
def test_the_product_works_without_the_old_names() -> None:
    """Without the tables, an old path in the source fails to import. mypy finds those inside functions."""
    python("""
import importlib, pkgutil, sys
from keyquorum_core.migration import old_names
old_names.keep = lambda modules, names: None
sys.meta_path.remove(old_names._FINDER)
for root in ("", "_core", "_runtime", "_custodian", "_coordinator", "_gpu_worker", "_admission", "_local"):
    package = importlib.import_module("keyquorum" + root)
    for each in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        if not each.name.endswith(("__main__", "migrations.env")):
            importlib.import_module(each.name)
""")


def test_no_old_path_hides_a_present_module() -> None:
    folders = [Path(table.__file__).parents[2] for table in TABLES]
    old = [
        folder / path.replace(".", "/") for folder, table in zip(folders, TABLES, strict=True) for path in table.MODULES
    ]
    assert len(old) > 100
    assert [each for each in old if each.with_suffix(".py").exists() or (each / "__init__.py").exists()] == []
