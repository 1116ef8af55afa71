"""A coordinator that is replaced while it is cut off, and then returns."""

import shutil
from functools import partial
from pathlib import Path

from tests.simulation import network, programs
from tests.simulation.faults import back_up_coordinator, heal
from tests.simulation.kernel import Machine, Process, Thread, clock
from tests.simulation.model import Invariant, ViolationError
from tests.simulation.operations import decrypt
from tests.simulation.stories import COORDINATOR, step

_OLD = "old-coordinator"
_STORES = ("artifacts", "ledger")


@step("restores", 0.3)
def take_over(history):
    """The old coordinator has ledger entries that no custodian has seen, and the new one writes others there."""
    cluster, secret = history.cluster, history.model.things["s0"]
    heal(history)
    back_up_coordinator(history)
    if not history.coordinator_backups:
        return
    history.check_ledger()
    old = _move_to_own_machine(cluster)
    for name in cluster.custodians:
        history.faults.add(("down", name))
        cluster.kill(name)
    decrypt(history, secret.owner, secret)

    old.machine.is_cut_off = True
    for port in [port for port, server in network.servers.items() if server.machine is old.machine]:
        del network.servers[port]  # its address leads to the new machine
    history.faults.add(("restored", COORDINATOR))
    cluster.restore_coordinator(history.coordinator_backups - 1)
    heal(history)
    for _ in range(3):
        decrypt(history, secret.owner, secret)

    old.machine.mend()
    network.reset_silent_calls()
    clock.run(15)
    old.kill()
    shutil.rmtree(_OLD)
    if "this coordinator was replaced" not in old.output.getvalue():
        raise ViolationError(Invariant.RECOVERS, "the old coordinator has not noticed the takeover")
    decrypt(history, secret.owner, secret)


def _move_to_own_machine(cluster):
    """Returns the coordinator's process there. The store stays where it is."""
    cluster.kill(COORDINATOR)
    shutil.copytree(COORDINATOR, _OLD, ignore=shutil.ignore_patterns(*_STORES))
    for name in _STORES:
        Path(_OLD, name).symlink_to(Path(COORDINATOR, name).absolute())
    process = Process(Machine(_OLD))
    cluster.processes.append(process)
    Thread(process, partial(programs.coordinator, Path(_OLD).absolute()))
    clock.run(5)
    return process
