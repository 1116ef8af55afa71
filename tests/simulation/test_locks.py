"""The simulation's locks, which its processes share if they are global variables of a module."""

import pytest

from tests.simulation.kernel import Alarm, Machine, Process, Thread, clock
from tests.simulation.system import Lock, RLock


@pytest.mark.parametrize("kind", [Lock, RLock])
def test_a_killed_process_neither_keeps_a_lock_nor_gets_it(kind):
    lock = kind()
    holder, waiter, first, second = (Process(Machine("alice")) for _ in range(4))

    def hold():
        with lock:
            Alarm().wait()

    def use():
        with lock:
            pass

    Thread(holder, hold)
    Thread(waiter, hold)
    survivors = [Thread(first, use), Thread(second, use)]
    clock.run(1)
    assert not any(thread.dead for thread in survivors)
    waiter.kill()
    holder.kill()
    clock.run(1)
    assert all(thread.dead and thread.error is None for thread in survivors)
