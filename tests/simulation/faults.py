"""The steps that harm the cluster, and ``heal``, which ends all faults and then does what the manual says."""

import shutil
from functools import partial
from pathlib import Path

from tests.simulation import network, system
from tests.simulation.cluster import AS_OPERATOR
from tests.simulation.kernel import clock
from tests.simulation.lies.to_people import LIES
from tests.simulation.model import MAYBE, DataSet, Grant, Invariant, Job, Key, Secret, Service, ViolationError
from tests.simulation.operations import LATER, lease, revoke_grant, rotate, show_key
from tests.simulation.stories import COORDINATOR, OPERATOR, OWNERS, step

_CLOCK_ERRORS = {"+8h": 8 * 3600, "+1m": 60, "-1m": -60, "-8h": -8 * 3600}
_RECOVERY_SECONDS = 180
_LASTING_SECONDS = 2
"""A task that lives so long counts as a background loop."""


def _harm(history, fault, node):
    history.faults.add((fault, node))
    return history.cluster.machines[node]


@step("network", 0.5, seconds=("0.1", "2"))
def delay(history, node, seconds):
    _harm(history, "delay", node).delay = float(seconds)


@step("network", 0.5)
def lose_messages(history, node):
    _harm(history, "loss", node).loss = 0.1


@step("network", 1.5)
def cut_off(history, node):
    _harm(history, "partition", node).is_cut_off = True


@step("crashes", 0.5)
def kill(history, node):
    _harm(history, "down", node)
    history.cluster.kill(node)


@step("crashes", commits=("1", "2", "3", "4", "6", "9", "14"))
def crash_after(history, node, commits):
    _harm(history, "down", node).commits_left = int(commits)


@step("crashes", 1.5)
def restart(history):
    for node in history.cluster.nodes:
        history.cluster.start(node)


@step("crashes", seconds=("1", "6"))
def lack_threads(history, node, seconds):
    """For a while, the node can hand no work to a thread. No code expects that error, yet every loop must go on."""
    machine = _harm(history, "no threads", node)
    process = history.cluster.running_process(node)
    if process is None:
        return
    history.expecting_errors.add(process)
    earlier = system.tasks_of(process)
    clock.run(_LASTING_SECONDS)
    loops = earlier & system.tasks_of(process)
    machine.lacks_threads = True
    clock.run(float(seconds))
    machine.lacks_threads = False
    clock.run(1)
    if history.cluster.running_process(node) is process and (dead := list(filter(system.has_died_unnoticed, loops))):
        names = sorted({task.get_coro().__qualname__ for task in dead})
        raise ViolationError(Invariant.RECOVERS, f"{node} goes on without these tasks: {', '.join(names)}")


@step("disks", 0.5)
def fill_disk(history, node):
    _harm(history, "full disk", node).is_full = True


@step("disks", 0)
def lose_blocks(history, data):
    """Only for written stories: the store loses a data set, which its owner then cannot pull."""
    shown = history.call(data.owner, lambda client: client.data_set(data.name))
    shutil.rmtree(Path(COORDINATOR, "artifacts/data", shown.value.digest))
    data.exists = MAYBE


@step("clocks", 0.5, error=tuple(_CLOCK_ERRORS))
def set_clock(history, node, error):
    _harm(history, "clock ahead" if error == "+8h" else "clock", node).clock_error = _CLOCK_ERRORS[error]


@step("always", 0.5, seconds=("1", "5"))
def wait(history, seconds):
    clock.run(float(seconds))


@step("clocks", 0.2)
def suspend(history):
    """All machines stand still, until the jobs for later are due."""
    history.faults.add(("suspension", ""))
    clock.now += LATER + 60


@step("lies", 2, kind=tuple(LIES), call=("1", "1", "2", "2", "3", "4", "5"))
def lie(history, kind, call):
    history.liar.plan(LIES[kind], int(call))


@step("lies", 1.5)
def custodian_lies(history):
    _harm(history, "lies", history.lying_custodian.name)
    history.lying_custodian.lies_left = 6


@step("lies", 1.5)
def lie_to_custodians(history):
    _harm(history, "lies", COORDINATOR)
    history.lying_coordinator.begin()


@step("restores")
def back_up_coordinator(history):
    if history.procedure(partial(history.cluster.back_up_coordinator, history.coordinator_backups)).ok:
        history.coordinator_backups += 1


@step("restores", 1.5)
def drop_tables(history):
    """The coordinator loses its job database. That is no fault which excuses a wrong or missing answer."""
    history.cluster.drop_tables()
    clock.run(3)


@step("restores", 0.7, age=("0", "0", "1", "2", "4"))
def restore_coordinator(history, age):
    """``age`` is the number of newer backups that are not used."""
    if not history.coordinator_backups:
        return
    number = max(history.coordinator_backups - 1 - int(age), 0)
    heal(history)  # an old backup is safe only if the custodians answer
    _restore_coordinator(history, number)


def _restore_coordinator(history, number):
    _harm(history, "restored", COORDINATOR)
    history.cluster.restore_coordinator(number)


@step("losses", 0.4)
def back_up_custodians(history):
    back_up(history, history.cluster.custodians)


def back_up(history, custodians):
    for name in filter(history.cluster.is_running, custodians):
        if history.procedure(partial(history.cluster.back_up_custodian, name)).ok:
            history.backups[name] = None if history.faults else _epochs(history)


def learn_epochs(history, *, renewed=False):
    """An interrupted rotation may have ended. With ``renewed``, each key must have a new epoch."""
    for key in history.model.all(Key):
        key.newest += renewed
        show_key(history, key)


def _back_up_every_epoch(history, custodians):
    learn_epochs(history)
    back_up(history, [name for name in custodians if history.backups.get(name) != _epochs(history)])


def _epochs(history):
    return {key.name: key.newest for key in history.model.all(Key)}


@step("losses", 0.15)
def lose(history, custodian):
    heal(history)  # another one may have missed an epoch
    if not history.cluster.fewest_spare:
        _back_up_every_epoch(history, [custodian])
    history.model.doubt_loss()
    destroy(history, [custodian])


@step("losses", 0.15, count=("2", "3", "4", "5"))
def lose_several(history, count):
    """Their backups can be of any age, but each has every epoch."""
    heal(history)
    lost = history.cluster.custodians[: int(count)]
    _back_up_every_epoch(history, lost)
    destroy(history, lost)


@step("losses", 0.05, older=("coordinator", "custodians"))
def lose_everything(history, older):
    """The backups of the ``older`` lack leaves that the others have, and all of them lack the last revocation."""
    model = history.model
    heal(history)
    clock.run(5)  # running jobs end
    back_up_coordinator(history)
    rotate(history, model.things["k0"])
    back_up(history, history.cluster.custodians)
    if older == "custodians":
        lease(history, model.things["v0"])
        back_up_coordinator(history)
    for grant in model.all(Grant)[:1]:
        revoke_grant(history, grant)
    destroy(history, history.cluster.custodians)
    history.shares.forget_leaves()
    _restore_coordinator(history, history.coordinator_backups - 1)
    model.lose_history()


def destroy(history, custodians):
    history.check_ledger()
    for name in custodians:
        _harm(history, "lost", name)
        history.decisions.lose(name)
        history.cluster.destroy(name)


@step("always", 2)
def heal(history):
    if not history.faults:
        return
    cluster = history.cluster
    history.liar.plan(None)
    history.lying_custodian.lies_left = 0
    history.lying_coordinator.lies_left = 0
    if fork := history.fork:
        history.fork = None
        fork.end()
        history.model.doubt_loss()
    for machine in cluster.machines.values():
        machine.mend()
    network.reset_silent_calls()
    lost = [name for name in cluster.custodians if not Path(name).exists()]
    for name in cluster.custodians:
        if ("clock ahead", name) in history.faults and name not in lost:
            cluster.forget_time(name)
    restart(history)
    if lost:
        clock.run(5)
        approvals = 1 + cluster.is_changing_rule  # a pending change of the rule has a request of its own
        outcome = history.procedure(partial(cluster.bring_back, lost))
        if not outcome.ok:
            raise ViolationError(Invariant.RECOVERS, f"{', '.join(lost)} did not come back: {outcome.error}")
        if again := [name for name, count in outcome.value.items() if count > approvals]:
            raise ViolationError(Invariant.RECOVERS, f"the admins of {', '.join(again)} had to approve too often")
        history.backups = dict.fromkeys(history.backups)  # the keys have new epochs
    _wait_until_serving(history)
    if cluster.is_changing_rule:
        outcome = history.procedure(cluster.apply)
        if not outcome.ok:
            raise ViolationError(Invariant.RECOVERS, f"the change of the rule was not completed: {outcome.error}")
        _wait_until_serving(history)
        learn_epochs(history)
    history.decisions.settle_rule()
    history.faults.clear()
    history.decisions.has_all_custodians = True


def _wait_until_serving(history):
    began = clock.now
    while True:
        clock.run(2 + (clock.now - began) / 3)
        restart(history)
        outcome = history.call(OPERATOR, _problems, program="monitor")  # other programs must catch up by themselves
        if outcome.ok and not outcome.value:
            return
        if "runs `keyquorum sign`" in outcome.error:
            history.command(OPERATOR, f"keyquorum sign {AS_OPERATOR}")
        if clock.now > began + _RECOVERY_SECONDS:
            raise ViolationError(Invariant.RECOVERS, f"the status says: {outcome.error or outcome.value}")


def _problems(client):
    status = client.status()
    keys = client.keys()
    problems = [
        f"{each.custodian} does not serve" for each in status.custodians if not each.serving or each.circuit == "open"
    ]
    problems += [f"{key.key_id} is stale at {key.stale}" for key in keys if key.stale]
    return problems + [f"a ceremony is at {each.step}" for each in status.ceremonies if not each.waiting]


def audit(history):
    """Ends each story: heals the cluster, and tries every thing and every right."""
    model = history.model
    history.liar.plan(None)
    history.take("heal")
    if any(job.not_before > clock.now for job in model.all(Job)):
        for line in ("suspend", "heal", "wait 5"):
            history.take(line)
    lines = [f"show_key {key.name}" for key in model.all(Key)]
    for name, kind in (("decrypt", Secret), ("pull", DataSet)):
        for thing in model.all(kind):
            people = thing.owner, *model.teams[thing.owner], *model.transfers.get(thing.owner, ())[:1]
            lines += [f"{name} {person} {thing.name}" for person in people]
    for grant in model.all(Grant):
        lines += [f"{name} {grant.grantee} {grant.data.name}" for name in ("pull", "open_copy")]
    lines += [f"list_rights {owner}" for owner in {thing.owner: None for thing in model.all(DataSet | Service)}]
    lines += [f"lease {service.name}" for service in model.all(Service)]
    lines += [f"result {job.name}" for job in model.all(Job)]
    owner = max(OWNERS, key=model.stands)
    for line in dict.fromkeys([*lines, "rotate k0", f"push {owner} k0 last", f"compute {owner} last"]):
        history.take(line)
    history.check_ledger()
