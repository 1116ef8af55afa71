"""Tests the order in which a caller tries coordinators, and that its search ends."""

from keyquorum_runtime.tls.coordinator_choice import CoordinatorChoice, CoordinatorPlace

A, B, C = (CoordinatorPlace(f"{name}:7443", "main") for name in "abc")


def search(choice):
    """The places that the caller tries while each of them turns it away."""
    tried = []
    while choice.not_ready():
        tried.append(choice.present)
        assert len(tried) < 100
    return tried


def test_a_search_skips_an_unreachable_coordinator_and_ends_at_one_that_answers():
    choice = CoordinatorChoice([A, B, C], lambda: 0.0)
    assert choice.unreachable()
    assert set(search(choice)) == {B, C}
    assert choice.present != A
    assert not choice.may_leave


def test_if_none_is_reachable_each_is_tried_in_turn():
    now = [0.0]
    choice, tried = CoordinatorChoice([A, B, C], lambda: now[0]), []
    for _ in range(6):
        now[0] += 1
        choice.unreachable()
        tried.append(choice.present)
    assert tried == [B, C, A, B, C, A]


def test_one_address_is_tried_several_times_but_less_often_during_a_long_outage():
    now = [0.0]
    choice = CoordinatorChoice([A], lambda: now[0])
    assert not choice.unreachable()
    assert len(search(choice)) > 4
    now[0] += 6
    assert choice.may_leave
    assert search(choice) == [A]
