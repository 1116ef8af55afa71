"""Seeds are used in one module, and only the deciding package makes its permits."""

import asyncio
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import keyquorum_custodian
from keyquorum_core.errors import StateError
from keyquorum_custodian.decide.permits import StepPermit
from keyquorum_custodian.keys import seeds

PACKAGE = Path(keyquorum_custodian.__file__).parent


def modules_with(pattern):
    return {str(each.relative_to(PACKAGE)) for each in PACKAGE.rglob("*.py") if re.search(pattern, each.read_text())}


def test_one_module_computes_with_seeds():
    assert modules_with(r"\.(contributions|open_parts)\(") == {"keys/seeds.py"}


def test_beside_it_only_the_start_backups_and_drills_read_seeds():
    readers = modules_with(r"store\.(seeds|held_seeds|seeds_in_pieces)\(")
    assert readers == {"keys/seeds.py", "keys/epochs.py", "backup/create.py", "drills/faults.py"}


def test_only_the_checks_make_permits():
    makers = {"decide/release/checks.py", "decide/release/new_data.py", "decide/ceremonies/steps.py"}
    assert modules_with(r"\wPermit\(") == makers


@pytest.mark.parametrize("permit", [None, StepPermit(SimpleNamespace(key_id="another"))])
def test_a_step_gets_no_seeds_without_a_permit_for_their_key(permit):
    with pytest.raises(StateError, match="no checked plan permits"):
        asyncio.run(seeds.for_step(permit, None, SimpleNamespace(key_id="key-1"), None))
