"""A quorum's refusal groups custodians by cause, fits on half a screen, and gives the step that helps."""

from __future__ import annotations

import textwrap
import time
from collections.abc import Mapping

import pytest

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_core.refusal_causes import by_custodian
from keyquorum_core.release.answers import in_words, next_step
from keyquorum_core.times import moment
from keyquorum_runtime.rpc.errors import from_status, to_status
from tests.support.jobs.releases import Release

NAMES = ("ch-1", "ch-2", "de-1", "is-1", "is-2")
QUORUM = Quorum({"at_least": 2}, [Custodian(name, "CH") for name in "abc"])


def away(name: str) -> KeyquorumError:
    return UnavailableError(Reason.UNAVAILABLE, f"custodian {name} cannot be reached", actual=f"10.0.0.{len(name)}")


def too_old(name: str) -> KeyquorumError:
    return RefusedError(
        Reason.STALE,
        f"the nonce of custodian {name} is not current",
        expected=f"a nonce from {moment(time.time() + sum(name.encode()))}",
        actual="f" * 1000,
        next_step="Attest again.",
    )


def revoked(name: str) -> KeyquorumError:
    return RefusedError(Reason.REVOKED, "the operators revoked this owner", next_step="Ask the operators.")


def failure(refusals: Mapping[str, KeyquorumError], *given: str) -> KeyquorumError:
    release = Release()
    assert set(refusals) | set(given) <= set(release.cluster.custodians)
    release.take(release.leaf)
    release.give(*given)
    for name, error in refusals.items():
        release.answers.take_refusal(name, error)
    return release.answers.failure()


def on_screen(error: KeyquorumError) -> list[str]:
    return [part for line in error.for_people().splitlines() for part in textwrap.wrap(line, 100)]


def test_custodians_with_one_cause_are_named_together_although_their_words_differ() -> None:
    errors = {"ch-1": away("ch-1"), "de-1": too_old("de-1"), "is-1": away("is-1"), "is-2": too_old("is-2")}
    said = by_custodian({name: in_words(each) for name, each in errors.items()})
    assert said.startswith(
        "ch-1, is-1 (UNAVAILABLE: this custodian cannot be reached; got 10.0.0.4);"
        " de-1, is-2 (STALE, for example at de-1: the nonce of custodian de-1 is not current; expected a nonce from 2"
    )


def test_a_long_list_of_expected_values_leaves_room_for_the_one_that_came() -> None:
    said = by_custodian({"a": f"MEASUREMENT: another image; expected {'e' * 900}; got {'0' * 96}", "b": "no answer"})
    assert said.endswith(f"e…; got {'0' * 96}); b (no answer)")


def test_two_causes_with_one_reason_code_stay_apart() -> None:
    said = by_custodian({"a": "REVOKED: the owner was revoked", "b": "REVOKED: the chip was revoked"})
    assert said == "a (REVOKED: the owner was revoked); b (REVOKED: the chip was revoked)"


@pytest.mark.parametrize("kinds", [[too_old] * 5, [too_old, away, too_old, revoked, away]])
def test_a_refusal_fits_on_half_a_screen_and_says_each_cause_once(kinds: list) -> None:
    names = sorted(Release().cluster.custodians)
    error = failure({name: kind(name) for name, kind in zip(names, kinds, strict=True)})
    for each in (error, from_status(to_status(error))):
        assert len(on_screen(each)) <= 12, each.for_people()
        assert each.for_people().count("is not current") == 1
    assert set(error.details) == set(names), "programs still get the reason of each custodian"


def test_twenty_custodians_with_twenty_long_reasons_fit_and_none_is_left_out() -> None:
    reasons = {f"c-{n}": f"{reason}: " + f"{reason.lower()}\n" * 200 for n, reason in enumerate(list(Reason)[:20])}
    error = UnavailableError(Reason.NO_QUORUM, f"no quorum: {by_custodian(reasons)}", details=reasons)
    assert len(on_screen(error)) <= 12
    assert all(f"{name} ({text.partition(':')[0]}" in error.message for name, text in reasons.items())


def test_details_that_the_message_lacks_are_grouped_too() -> None:
    details = {name: in_words(away(name)) for name in NAMES[:3]} | dict.fromkeys(NAMES[3:], "no statement")
    assert UnavailableError(
        Reason.NO_QUORUM, "too few", details=details | {"epoch": "1", "index": "1"}
    ).for_people() == (
        "refused: NO_QUORUM: too few\n"
        "  ch-1, ch-2, de-1: UNAVAILABLE: this custodian cannot be reached; got 10.0.0.4\n"
        "  epoch: 1\n  index: 1\n  is-1, is-2: no statement"
    )


@pytest.mark.parametrize(
    ("errors", "answered", "step"),
    [
        ({"b": away("b"), "c": None}, ["a"], "Try again when b, c are available"),
        ({"b": revoked("b"), "c": away("c")}, ["a"], "Try again when c is available"),
        ({"a": revoked("a"), "b": revoked("b"), "c": away("c")}, [], "Ask the operators."),
        ({"b": revoked("b"), "c": revoked("c")}, ["a"], "Ask the operators."),
        (dict.fromkeys("bc", RefusedError(Reason.EPOCH, "no such epoch")), ["a"], "Waiting does not help"),
        (dict.fromkeys("bc", UnavailableError(Reason.SEALED, "sealed", next_step="Unseal it.")), ["a"], "Unseal it."),
    ],
)
def test_the_next_step_is_about_the_custodians_without_whom_there_is_no_quorum(
    errors: dict[str, KeyquorumError | None], answered: list[str], step: str
) -> None:
    assert next_step(QUORUM, errors, answered).startswith(step)
