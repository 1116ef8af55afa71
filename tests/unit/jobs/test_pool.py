"""Which job of an executor gets a call, and when a call is given out again."""

from concurrent.futures import CancelledError, Future

import pytest

from keyquorum.executor.pool import CallPool, PendingCall
from keyquorum.executor.snapshots import PickledCall


@pytest.fixture
def left():
    return []


@pytest.fixture
def pool(left):
    return CallPool(left.append)


def added(pool, count, function="f", retries=0, size=0):
    calls = [PendingCall(Future(), PickledCall(b"", [], size), function, retries) for _ in range(count)]
    for call in calls:
        pool.add(call)
    pool.dispatch()
    return calls


def sent(lane):
    for number, call in enumerate(lane.unsent, 1):
        call.number = number
    lane.unsent.clear()
    return lane


def lost(call):
    return OSError()


def test_long_calls_go_to_the_job_that_is_free_first(pool):
    one, two = pool.open_lane(), pool.open_lane()
    calls = added(pool, 4)
    assert (list(one.calls), list(two.calls)) == ([calls[0]], [calls[1]])
    pool.answered(two, calls[1], 60.0, "value", None)
    assert (list(one.calls), list(two.calls)) == ([calls[0]], [calls[2]])
    assert calls[1].future.result(0) == "value"


def test_short_calls_are_sent_ahead_up_to_a_limit(pool):
    lane = pool.open_lane()
    added(pool, 2000)
    pool.answered(lane, lane.calls[0], 1e-6, None, None)
    assert len(lane.calls) == 1024


@pytest.mark.parametrize(("seconds", "window"), [(1e-6, 1024), (1 / 128, 64)])
def test_a_full_job_gets_short_calls_in_batches_and_is_never_idle(pool, seconds, window):
    lane = pool.open_lane()
    calls = added(pool, 3000)
    batches = []
    for call in calls:
        assert lane.calls[0] is call
        assert len(lane.calls) <= window
        if lane.unsent:
            batches.append(len(lane.unsent))
        pool.answered(sent(lane), call, seconds, None, None)
    assert batches[:2] == [1, window]
    assert set(batches[2:-1]) == {window // 8}
    assert pool.is_empty.is_set()


def test_a_lost_call_fails_and_a_waiting_one_goes_to_the_next_job(pool, left):
    lane = pool.open_lane()
    first, waiting = added(pool, 2)
    pool.close_lane(sent(lane), lost)
    assert isinstance(first.future.exception(0), OSError)
    assert list(pool.open_lane().calls) == [waiting]
    assert left == [first]


def test_a_lost_call_is_repeated_only_as_often_as_the_caller_asks(pool):
    (call,) = added(pool, 1, retries=1)
    pool.close_lane(sent(pool.open_lane()), lost)
    assert not call.future.done()
    pool.close_lane(sent(pool.open_lane()), lost)
    assert isinstance(call.future.exception(0), OSError)
    assert pool.is_empty.is_set()


def test_a_call_that_an_idle_job_did_not_run_keeps_its_turn(pool):
    lane = pool.open_lane()
    first, _ = added(pool, 2)
    pool.close_lane(sent(lane), lambda call: None)
    assert list(pool.open_lane().calls) == [first]


def test_large_calls_are_not_sent_ahead(pool):
    lane = pool.open_lane()
    calls = added(pool, 3, size=10 << 20)
    pool.answered(lane, calls[0], 1e-6, None, None)
    assert list(lane.calls) == [calls[1]]


def test_a_stopped_call_is_not_repeated_when_its_job_dies(pool):
    lane = pool.open_lane()
    (call,) = added(pool, 1, retries=3)
    sent(lane)
    pool.stop(call.future)
    assert list(lane.stops) == [1]
    pool.close_lane(lane, lost)
    assert isinstance(call.future.exception(0), CancelledError)


def test_a_cancelled_call_leaves_without_a_job(pool, left):
    (call,) = added(pool, 1)
    assert call.future.cancel()
    pool.dispatch()
    assert (left, pool.is_empty.is_set(), pool.has_waiting.is_set()) == ([call], True, False)
