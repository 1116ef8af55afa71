"""The client chooses the older protocol in one function, and `legacy` holds what differs."""

import ast
import pkgutil
from pathlib import Path

import pytest
from keyquorum.legacy.protocol import OLDER_PARTS

CLIENT = Path(__file__).resolve().parents[3] / "client" / "keyquorum"

EXCEPTIONS = {
    "addons/collateral/delivery.py:exchange": "only a ledger takes the appointment of a signer",
    "admin/proposals/": "the board's chain of rosters can contain the upgrade",
    "admin/status/cluster.py:cluster_status": "the status says whether custodians have signed it",
    "admin/proposals/commands/plan.py": "the board's chain of rosters can contain the upgrade",
    "admin/keys/commands/key.py:show": "says that the states are not verified",
    "admin/rosters/commands/roster.py:show_roster": "prints the oldest release",
    "admin/rosters/commands/change.py:follow": "the given rosters can contain the upgrade",
    "addons/console/policy.py:show": "only a ledger has decided documents to show",
    "data/ledger_changes.py:of": "data sets, grants and services get no listing",
    "jobs/folders/regions.py:spell": "only statements can confirm a spelling",
    "jobs/methods.py:_require_packed_epoch": "only statements show that an epoch has ended",
    "jobs/outcomes/verify.py": "tests the roster under which the job's epoch was made",
    "jobs/packed/committee.py:fetch_committee": "the proof consists of statements",
    "sharing/reviews/methods.py:_require_present": "only statements show that an identity was replaced",
}
"""Each place is a folder, a module or a function."""


def conditions(node):
    """The expressions whose truth this node tests."""
    match node:
        case ast.If(test) | ast.IfExp(test) | ast.While(test) | ast.UnaryOp(ast.Not(), test):
            return [test]
        case ast.BoolOp(_, tests) | ast.comprehension(ifs=tests) | ast.Call(ast.Name("bool"), tests):
            return tests
        case ast.Compare(left, _, [ast.Constant("")]):
            return [left]
    return []


def assignments(function):
    """Each assigned name, with its value."""
    for node in ast.walk(function):
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
                yield from zip(map(ast.unparse, targets), values, strict=False)
            case ast.Assign([target], value) | ast.NamedExpr(target, value):
                yield ast.unparse(target), value


def chooses(function):
    """Whether it tests a roster's id or oldest release, or the protocol's flag."""
    assigned = list(assignments(function))
    rosters = {"roster", *(name for name, value in assigned if getattr(value, "attr", "") == "roster")}

    def is_of_roster(node):
        is_id = isinstance(node, ast.Attribute) and node.attr in ("cluster_id", "oldest_release")
        return is_id and ast.unparse(node.value).rpartition(".")[2] in rosters

    ids = {name for name, value in assigned if is_of_roster(value)}
    nodes = list(ast.walk(function))
    if any(getattr(node, "attr", "") == "by_ledger" for node in nodes):
        return True
    return any(is_of_roster(test) or getattr(test, "id", "") in ids for node in nodes for test in conditions(node))


def choosing_functions(source):
    functions = (
        node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    return [function.name for function in functions if chooses(function)]


def test_only_legacy_chooses_the_protocol():
    places = set()
    for path in CLIENT.rglob("*.py"):
        module, source = path.relative_to(CLIENT).as_posix(), path.read_text()
        if not module.startswith("legacy/") and any(w in source for w in ("cluster_id", "oldest_release", "by_ledger")):
            places.update(f"{module}:{name}" for name in choosing_functions(source))
    assert {place for place in places if not place.startswith(tuple(EXCEPTIONS))} == set()
    assert [unused for unused in EXCEPTIONS if not any(place.startswith(unused) for place in places)] == []


@pytest.mark.parametrize(
    ("body", "is_choice"),
    [
        ("if not session.profile.roster.cluster_id: return", True),
        ("return bool(roster.oldest_release)", True),
        ("pinned = profile.roster; return 1 if pinned.cluster_id else 2", True),
        ("held, name = 1, profile.roster.cluster_id; return name and held", True),
        ("return roster.cluster_id == ''", True),
        ("return protocol_of(roster).by_ledger", True),
        ("if document.cluster_id: check(document, profile.roster.cluster_id)", False),
    ],
)
def test_the_search_finds_each_way_to_choose(body, is_choice):
    assert bool(choosing_functions(f"def function():\n {body}")) == is_choice


@pytest.mark.parametrize("name", OLDER_PARTS)
def test_an_older_part_is_a_subclass_that_only_overrides(name):
    older = pkgutil.resolve_name(OLDER_PARTS[name])
    assert older.__base__.__name__ == name
    # After a rename in today's class, the older method would never run.
    assert [
        method for method in vars(older) if not method.startswith("_") and not hasattr(older.__base__, method)
    ] == []
