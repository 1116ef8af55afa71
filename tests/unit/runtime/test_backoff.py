"""The pauses between attempts, and when they end."""

import time

from keyquorum_runtime.rpc.retry import Backoff


def test_pauses_grow_to_their_limit_and_start_again_after_a_success():
    backoff = Backoff(first=1, factor=3, longest=10)
    assert [backoff.next_pause() for _ in range(5)] == [1, 3, 9, 10, 10]
    backoff.reset()
    assert backoff.next_pause() == 1


async def test_it_gives_up_after_its_retries():
    backoff = Backoff(retries=2, first=0.001)
    assert [await backoff.wait() for _ in range(3)] == [True, True, False]


async def test_a_slow_attempt_counts_towards_a_fixed_deadline():
    backoff = Backoff.within(0.02, first=0.001)
    time.sleep(0.03)  # noqa: ASYNC251
    assert not await backoff.wait()
    assert await Backoff.within(60, first=0.001).wait()
