"""One report judges all parts of a command, and nothing else in the client does (G9)."""

import ast
from itertools import permutations
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

import keyquorum
from keyquorum.cluster.change_outcomes import CommandReport, RequiredOutcome
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError

CLIENT = Path(keyquorum.__file__).parent
MECHANISM = {"cluster/changes.py", "cluster/change_outcomes.py"}
LOST = StateError(Reason.NOT_FOUND, "there is no such thing")
WEAKEST_FIRST = [
    Confirmation(ChangeOutcome.FAILED, {"a": "late"}),
    Confirmation(ChangeOutcome.UNKNOWN, {"b": "away"}),
    Confirmation(ChangeOutcome.UNKNOWN, {"c": "away"}, applied=True),
    Confirmation(ChangeOutcome.DECIDED, {"d": "away"}, applied=True, everywhere_by=2000),
    Confirmation(ChangeOutcome.DECIDED, {"e": "away"}, applied=True, everywhere_by=1000),
    Confirmation(ChangeOutcome.IN_FORCE, {}, applied=True),
]
UNKNOWN, APPLIED, DECIDED, _, IN_FORCE = WEAKEST_FIRST[1:]


async def command(needs, *answers, topic=None):
    changes = Mock(enter=AsyncMock(side_effect=answers))
    try:
        with CommandReport(needs, "Repeat it.") as report:
            for each in answers:
                await report.enter(changes, b"", f"part {''.join(getattr(each, 'missing', ''))}", topic=topic)
    finally:
        assert changes.enter.await_count == len(answers)


@pytest.mark.slow
async def test_the_weakest_part_is_reported_in_any_order_with_all_who_are_missing():
    for parts in permutations(WEAKEST_FIRST, 3):
        least = min(parts, key=WEAKEST_FIRST.index)
        with pytest.raises(UnavailableError, match=f": part {''.join(least.missing)} ") as caught:
            await command(RequiredOutcome.EVERYONE, *parts)
        missing = {name: why for each in parts for name, why in each.missing.items()}
        assert caught.value.details == {**missing, "outcome": least.outcome}


@pytest.mark.parametrize(
    ("needs", "enough"), [(RequiredOutcome.LEDGER, 2), (RequiredOutcome.DECISION, 3), (RequiredOutcome.EVERYONE, 5)]
)
async def test_a_command_succeeds_with_what_it_needs_and_warns_unless_it_is_in_force(needs, enough, caplog):
    for index, found in enumerate(WEAKEST_FIRST):
        caplog.clear()
        if index < enough:
            with pytest.raises(UnavailableError):
                await command(needs, IN_FORCE, found)
        else:
            await command(needs, IN_FORCE, found)
        assert len(caplog.records) == (index >= enough and found is not IN_FORCE)


async def test_an_error_stops_no_other_part_and_is_reported():
    for parts in permutations([LOST, APPLIED, DECIDED]):
        with pytest.raises(StateError):
            await command(RequiredOutcome.LEDGER, *parts)


async def test_a_later_value_of_a_topic_takes_the_place_of_a_void_one():
    await command(RequiredOutcome.EVERYONE, UNKNOWN, IN_FORCE, topic=Topic("policy"))
    with pytest.raises(UnavailableError):
        await command(RequiredOutcome.EVERYONE, IN_FORCE, UNKNOWN, topic=Topic("policy"))


async def test_a_command_without_a_part_is_no_success():
    with pytest.raises(KeyquorumError, match="they were not asked"):
        await command(RequiredOutcome.LEDGER)


def judgements(source):
    """The lines that enter a change without a report, or that judge an outcome."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("keyquorum_core.changes"):
            yield from (node.lineno for each in node.names if each.name == "ChangeOutcome")
        if isinstance(node, ast.Attribute) and node.attr in ("applied", "Enter", "everywhere_by"):
            yield node.lineno
        if isinstance(node, ast.Constant) and "has failed:" in str(node.value):
            yield node.lineno
        if not isinstance(node, ast.Call):
            continue
        owner, _, called = ast.unparse(node.func).rpartition(".")
        judges = called in ("Confirmation", "confirmation", "confirmation_as_newest", "absence", "hand_in")
        if judges or (called == "enter" and owner != "report"):
            yield node.lineno


def unjudged_reports(source):
    """The lines with a report that no ``with`` block ends, so that nothing would be raised."""
    tree = ast.parse(source)
    ended = {id(inner) for each in ast.walk(tree) if isinstance(each, ast.withitem) for inner in ast.walk(each)}
    ended |= {id(each.value) for each in ast.walk(tree) if isinstance(each, ast.Return)}
    makers = ("CommandReport", "_report", "notice_report", "revocation_report")
    made = (each for each in ast.walk(tree) if isinstance(each, ast.Call) and ast.unparse(each.func) in makers)
    return {each.lineno for each in made if id(each) not in ended}


@pytest.mark.slow
def test_only_the_report_enters_and_judges_changes():
    sources = {path.relative_to(CLIENT).as_posix(): path.read_text() for path in CLIENT.rglob("*.py")}
    assert {name for name, text in sources.items() if any(judgements(text))} == MECHANISM
    users = {name: text for name, text in sources.items() if "change_outcomes import" in text or "_report()" in text}
    assert {name: lines for name, text in users.items() if (lines := unjudged_reports(text))} == {}


def test_the_search_finds_each_way_around_the_report():
    ways = "await changes.enter(content)", "found.applied", "from keyquorum_core.changes.agreement import ChangeOutcome"
    assert all(any(judgements(each)) for each in (*ways, "stub.Enter", "statements.confirmation(digest)"))
    assert any(judgements('f"{what} has failed: it is void"'))
    assert unjudged_reports("report = CommandReport(needs, step)") == {1}
