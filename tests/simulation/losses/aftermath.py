"""Written stories about what owners find after a recovery, and how they get the rest back."""

from pathlib import Path

from tests.simulation.faults import back_up, back_up_coordinator, destroy, heal
from tests.simulation.kernel import clock
from tests.simulation.losses.timelines import replace_coordinator
from tests.simulation.model import Invariant, ViolationError
from tests.simulation.operations import compute, pull, push
from tests.simulation.stories import COORDINATOR, OPERATOR, step


def _must(history, person, function):
    outcome = history.call(person, function)
    history.must_work(outcome)
    return outcome.value


def _expect(what, actual, expected):
    if actual != expected:
        raise ViolationError(Invariant.RECOVERS, f"{what}: expected {expected!r}, got {actual!r}")


def _states(history, kind):
    """The status of each data set or grant, by its id."""
    clock.run(30)  # the coordinator looks at its stored data again
    status = _must(history, OPERATOR, lambda client: client.status())
    return {prospect.id: prospect.state for prospect in status.prospects if prospect.kind == kind}


def _grant_states(history, person):
    return {record.id: record.state for record in _must(history, person, lambda client: client.grants())}


def _push_report(history, content):
    def work(client):
        Path(content).write_text(content)
        client.encrypt("k0", content, f"{content}.kqs", classification="research", name="report")
        return client.data_push(f"{content}.kqs").digest

    return _must(history, "alice", work)


@step("losses", 0)
def lose_later_pushes(history, new_data):
    """After the last backups, Alice pushes one data set with a new name, and replaces another one. Then every machine
    is lost, but the store is left."""
    cluster, model = history.cluster, history.model
    heal(history)
    _push_report(history, "first")
    grant = _must(
        history, "alice", lambda client: client.grant_create("d0", to="bob", until="30d", runs=3, unrestricted=True)
    )
    back_up(history, cluster.custodians)
    back_up_coordinator(history)
    push(history, "alice", model.things["k0"], new_data)
    _must(history, "alice", lambda client: client.data_remove("report"))
    replaced = _push_report(history, "second")
    clock.run(5)
    destroy(history, cluster.custodians)
    history.shares.forget_leaves()
    history.faults.add(("restored", COORDINATOR))
    cluster.restore_coordinator(history.coordinator_backups - 1)
    model.lose_history()
    heal(history)

    backups = _must(history, OPERATOR, lambda client: client.status()).backups
    _expect("the epochs without a backup", backups.uncovered, (("k0", 2),))  # the return has rotated the key

    late = _must(history, "alice", lambda client: client.data_set(new_data)).digest
    states = _states(history, "data")
    _expect("the status of the data sets", (states[late], states[replaced]), ("works", "fails"))
    pull(history, "alice", model.things[new_data])
    compute(history, "alice", model.things[new_data])
    _must(history, "alice", lambda client: client.data_rewrap(new_data))

    refusal = history.call("alice", lambda client: client.data_pull("report", "refused.kqs"))
    _expect("the refusal names the remedy", f"keyquorum data push {replaced}" in refusal.error, True)
    _must(history, "alice", lambda client: client.data_push(replaced))
    _must(history, "alice", lambda client: client.data_pull("report", "report.kqs"))
    _must(history, "alice", lambda client: client.decrypt("report.kqs", "report"))
    _expect("the content", Path("report").read_text(), "second")
    _expect("the status of all data sets", set(_states(history, "data").values()), {"works"})

    _expect("the grant", _grant_states(history, "bob")[grant.id], "needs a new signature")
    services = _must(history, "alice", lambda client: client.services())
    _expect("the services", {service.state for service in services}, {"needs a new signature"})


@step("losses", 0)
def lose_counted_runs(history):
    """A new coordinator cannot count the runs of an earlier grant. A grant without that limit goes on."""

    def grant(to, runs):
        return _must(
            history, "alice", lambda client: client.grant_create("d0", to=to, until="30d", runs=runs, unrestricted=True)
        ).id

    counted, unlimited = grant("bob", 3), grant("carol", 0)
    replace_coordinator(history, "current")
    _expect("the list", _grant_states(history, "alice"), {counted: "needs a new signature", unlimited: "active"})
    _expect("the grantee's list", _grant_states(history, "bob"), {counted: "needs a new signature"})
    _expect("the status", _states(history, "grant"), {counted: "fails", unlimited: "works"})
    again = grant("bob", 3)
    _expect("the status afterwards", _states(history, "grant"), {again: "works", unlimited: "works"})
