"""The tool behind ``make mutants`` finds each kind of check, and its switches remove exactly one."""

from pathlib import Path

import pytest

from tests.mutants.checks import Switch, instrument, run

SOURCE = """
def require_even(number):
    if number % 2:
        raise ValueError("odd")

def judge(number, pair=(1, 2)):
    if number == 2 or number == 4:
        raise ValueError("or")
    if (pair[0], pair[1]) != (1, 2):
        raise ValueError("pair")
    if not 0 <= number < 100:
        raise ValueError("range")
    require_even(number)
    if number == 6:  # check
        return "silent"
    # Redundant: the range refuses this.
    if number > 1000:
        raise ValueError("excused")
    try:
        return f"accepted {12 // (number - 8)}"[:8]
    except ZeroDivisionError:
        raise ValueError("passed on") from None
"""
REFUSED = {
    "number == 2": (2,),
    "number == 4": (4,),
    "pair[0] != 1": (10, (0, 2)),
    "pair[1] != 2": (10, (1, 0)),
    "not 0 <= number": (-2,),
    "not number < 100": (100,),
    "require_even(number)": (11,),
    "number % 2": (11,),
    "number == 6": (6,),
}


def _load(source=SOURCE):
    tree, checks = instrument(source, Path("toy.py"))
    switch, names = Switch(), {}
    run(tree, "toy.py", names, switch)

    def judge(*arguments):
        try:
            return names["judge"](*arguments)
        except ValueError as error:
            return str(error)

    return {check.text: check for check in checks}, switch, judge


def test_all_checks_are_found_and_only_the_marked_one_is_excused():
    checks, _, _ = _load()
    excuses = {text: check.excuse for text, check in checks.items()}
    assert excuses == {**dict.fromkeys(REFUSED, ""), "number > 1000": "the range refuses this."}


@pytest.mark.parametrize("text", REFUSED)
def test_a_switch_removes_its_check_and_no_other(text):
    checks, switch, judge = _load()
    assert judge(*REFUSED[text]) != "accepted"
    assert checks[text].id in switch.fired
    switch.off = checks[text].id
    assert {each for each in REFUSED.values() if judge(*each) == "accepted"} == {REFUSED[text]}


def test_results_are_kept_for_moved_code_but_not_for_changed_code():
    before = _load()[0]["number == 2"]
    moved = _load("# a comment\n\n" + SOURCE)[0]["number == 2"]
    changed = _load(SOURCE.replace("< 100", "< 200"))[0]["number == 2"]
    assert (moved.id, moved.version) == (before.id, before.version)
    assert changed.id == before.id
    assert changed.version != before.version


def test_an_excuse_can_name_one_part_of_a_condition():
    source = "def judge(n):\n    # Redundant (len(n)): too short.\n    if len(n) > 9 or n:\n        raise ValueError\n"
    assert {text: check.excuse for text, check in _load(source)[0].items()} == {"len(n) > 9": "too short.", "n": ""}
