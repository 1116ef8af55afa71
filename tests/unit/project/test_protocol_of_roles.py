"""Custodian, coordinator and worker choose the older protocol only in ``legacy``, with ``protocol_of``."""

import ast
import re
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = "custodian/keyquorum_custodian", "coordinator/keyquorum_coordinator", "gpu_worker/keyquorum_gpu_worker"
DOCUMENTS = {"bulletin", "claimed", "document", "installed", "last", "then"}
"""Names of documents and of an epoch's roster. Their form does not depend on the node's protocol."""
EXCEPTIONS = {
    "custodian backup/create.py __init__": "release 0.2 must read a backup whose stored roster it can read",
    "custodian backup/create.py _files": "the same",
    "custodian backup/rejoin.py _rosters_of_log": "earlier rosters",
    "custodian decide/ceremonies/rebuilding.py _is_older_than_ledger": "the roster of an epoch",
    "coordinator board/hosting.py until_next_roster": "the board outlives each roster, and delivers the upgrade",
    "coordinator admin/ceremonies/learning.py _is_stated": "the roster of an epoch",
    "coordinator admin/status/cluster_status.py _with_cluster_id": "the rosters of epochs",
    "coordinator rebuilding/checks.py _check_epoch": "the roster of an epoch",
    "coordinator rebuilding/checks.py check_signatures": "compares two ids, if it has one",
    "gpu_worker cluster/rosters.py _require_same_cluster": "compares two ids, if it has one",
    "gpu_worker guest/folder.py make_folder": "compares two ids, if it has one",
}


def conditions(node):
    """The expressions whose truth this node tests."""
    match node:
        case ast.If(test=test) | ast.IfExp(test=test) | ast.While(test=test) | ast.UnaryOp(ast.Not(), test):
            return [test]
        case ast.Call(ast.Name("bool"), [test]) | ast.Compare(test, _, [ast.Constant("")]):
            return [test]
        case ast.BoolOp(values=tests) | ast.comprehension(ifs=tests):
            return tests
    return []


def is_own_id(node):
    match node:
        case ast.Attribute(ast.Name(owner)) if owner in DOCUMENTS:
            return False
        case ast.Attribute(attr=name) | ast.Name(name):
            return name.lstrip("_").lower() in ("cluster_id", "by_ledger")
    return False


def branching(source):
    """The names of the functions that branch on a cluster id."""
    functions = (
        each for each in ast.walk(ast.parse(source)) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    return {
        function.name
        for function in functions
        if any(is_own_id(test) for node in ast.walk(function) for test in conditions(node))
    }


def test_no_module_outside_legacy_branches_on_its_cluster_id():
    found = set()
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            module = path.relative_to(ROOT / package)
            source = path.read_text()
            if module.parts[0] != "legacy" and ("cluster_id" in source or "by_ledger" in source.lower()):
                found |= {f"{Path(package).parent} {module} {name}" for name in branching(source)}
    assert found == set(EXCEPTIONS)


@pytest.mark.parametrize("package", PACKAGES[:2])
def test_a_part_that_differs_is_made_only_by_the_protocol(package):
    """Otherwise an older cluster would get today's."""
    module = import_module(f"{Path(package).name}.legacy.protocol")
    parts = getattr(module, f"{Path(package).parent.name.title()}Protocol")()
    made = re.compile(rf"(?<!class )\b({'|'.join(each.__name__ for each in parts if isinstance(each, type))})\(")
    ordinary = (path for path in (ROOT / package).rglob("*.py") if path.parent.name != "legacy")
    assert [path.name for path in ordinary if made.search(path.read_text())] == []


@pytest.mark.parametrize(
    ("line", "is_branch"),
    [
        ("if self.roster.cluster_id: pass", True),
        ("return a and not self._cluster_id", True),
        ("return bool(roster.cluster_id)", True),
        ("return roster.cluster_id == ''", True),
        ("if document.cluster_id: pass", False),
        ("if change.cluster_id != roster.cluster_id: pass", False),
    ],
)
def test_a_branch_is_told_from_a_value(line, is_branch):
    assert bool(branching(f"def function():\n    {line}")) is is_branch
