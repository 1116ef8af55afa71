"""The steps in which the coordinator or an operator continues from an outdated state, as the manual describes it."""

import re
import shutil
from functools import partial
from pathlib import Path

from keyquorum_core.operators.roster import peek_roster
from tests.simulation.cluster import AS_OPERATOR, CommandError, _words_of
from tests.simulation.faults import back_up, back_up_coordinator, destroy, heal
from tests.simulation.kernel import clock
from tests.simulation.model import YES, Invariant, ViolationError
from tests.simulation.operations import new_roster, pull, push, remove
from tests.simulation.stories import COORDINATOR, OPERATOR, OWNERS, WORKER, step

_STORE = Path(COORDINATOR, "artifacts")
_COMMIT_QUORUMS = {3: 3, 5: 4}
"""By the number of custodians, under a rule that needs a majority."""
_WORDS = r"(?m)^ *((?:[a-z]+ ){15}[a-z]+)$"


@step("restores", 0.3, numbers=("ordered", "reversed"))
def merge_stores(history, owner, key, numbers, new_data):
    """The coordinator is restored with an old copy of its store, and the newer copy is put back later.

    In between, the owner gives a lost data set's name to other content, and pushes a removed data set again. With
    ``reversed``, the lost records get the highest numbers, as after a restore by release 0.4 or with a slow clock."""
    cluster, model = history.cluster, history.model
    heal(history)
    if model.stands(owner) != YES:
        return
    back_up_coordinator(history)
    clock.run(6)  # the store gets the copy of the folder
    shutil.copytree(_STORE, "older-store")

    def push_draft(client):
        Path("draft").write_text("a draft")
        client.encrypt(key.name, "draft", f"{new_data}-draft.kqs", classification="research", name=new_data)
        client.data_push(f"{new_data}-draft.kqs")

    extra = f"{new_data}-extra"
    for name in (f"{new_data}-a", f"{new_data}-b", extra):  # the lost timeline gets the higher count of records
        push(history, owner, key, name)
    history.must_work(history.call(owner, push_draft))
    remove(history, model.things[extra])

    history.faults.add(("restored", COORDINATOR))
    cluster.kill(COORDINATOR)
    _STORE.rename("newer-store")
    lost = _records("newer-store") - _records("older-store")
    Path("older-store").rename(_STORE)
    cluster.restore_coordinator(history.coordinator_backups - 1)
    heal(history)
    push(history, owner, key, new_data)
    history.must_work(history.call(owner, lambda client: client.data_push(f"{extra}.kqs")))
    model.things[extra].exists = YES

    history.faults.add(("down", COORDINATOR))
    cluster.kill(COORDINATOR)
    if numbers == "reversed":
        _renumber("newer-store", lost, max(_records(_STORE))[0] + 1)
    shutil.copytree("newer-store", _STORE, dirs_exist_ok=True)
    shutil.rmtree("newer-store")
    heal(history)
    for name in (new_data, extra, f"{new_data}-a"):
        pull(history, owner, model.things[name])


def _records(store):
    """The number and the subject of each record (docs/spec/records.md)."""
    names = (file.name.partition(".") for file in Path(store).glob("records/*/*"))
    return {(int(number), subject) for number, _, subject in names}


def _renumber(store, records, first):
    for new, (old, subject) in enumerate(sorted(records), first):
        target = Path(store, f"records/{new // 1000}/{new}.{subject}")
        target.parent.mkdir(exist_ok=True)
        Path(store, f"records/{old // 1000}/{old}.{subject}").rename(target)


@step("restores", 0, profile=("current", "outdated"))
def replace_coordinator(history, profile):
    """Only for written stories. The coordinator is lost without a backup, just after a new roster. An ``outdated``
    profile has missed that roster, like that of an operator who was away."""
    cluster = history.cluster
    heal(history)
    history.disconnect()
    shutil.copytree(OPERATOR, "outdated-operator")
    new_roster(history)
    heal(history)
    clock.run(10)
    history.disconnect()
    if profile == "outdated":
        shutil.rmtree(OPERATOR)
        shutil.copytree("outdated-operator", OPERATOR)
    shutil.rmtree("outdated-operator")

    history.check_ledger()
    history.has_first_ledger = False
    history.shares.forget_leaves()
    history.faults.add(("replaced", COORDINATOR))
    cluster.kill(WORKER)
    commands = _start_successor(cluster)
    for _ in range(45):
        is_over = clock.run(2, lambda: all(command.is_over for command in commands))
        _require_one_roster_of_each_version(cluster)
        if is_over:
            break
        cluster.approve()
    try:
        for command in commands:
            cluster.finish(command, 0)
    except CommandError as error:
        raise ViolationError(Invariant.RECOVERS, f"a member did not join the new coordinator: {error}") from None
    cluster.declare(coordinator=_words_of(COORDINATOR))
    history.coordinator_backups = 0
    heal(history)


@step("restores", 0, count=("1", "2", "3"))
def replace_coordinator_and_lose(history, count):
    """Only for written stories. The coordinator is lost without a backup, together with custodians that have one."""
    cluster = history.cluster
    heal(history)
    clock.run(10)
    history.disconnect()
    lost = cluster.custodians[: int(count)]
    back_up(history, lost)
    in_force = peek_roster(Path(lost[0], "roster.json").read_bytes()).digest
    destroy(history, lost)
    history.has_first_ledger = False
    history.shares.forget_leaves()
    history.faults.add(("replaced", COORDINATOR))
    cluster.kill(WORKER)
    has_quorum = len(cluster.custodians) - len(lost) >= cluster.quorum
    commands = _start_successor(cluster, "" if has_quorum else f"--roster-in-force {in_force}")
    clock.run(20)
    if has_quorum and len(cluster.custodians) - len(lost) < _COMMIT_QUORUMS[len(cluster.custodians)]:
        _require_failing_status(cluster, lost)
    cluster.declare(coordinator=_words_of(COORDINATOR))
    history.coordinator_backups = 0
    outcome = history.procedure(partial(cluster.bring_back, lost))
    if not outcome.ok:
        raise ViolationError(Invariant.RECOVERS, f"{', '.join(lost)} did not come back: {outcome.error}")
    if max(outcome.value.values()) > 1:
        raise ViolationError(Invariant.RECOVERS, f"admins had to approve too often: {outcome.value}")
    for command in commands:
        cluster.finish(command)
    if any("history: 0 entries" in process.output.getvalue() for process in cluster.processes):
        raise ViolationError(Invariant.RECOVERS, "admins were asked to approve an empty history")
    if len(lost) == len(cluster.custodians):
        history.model.lose_history()
    history.backups = dict.fromkeys(history.backups)  # the keys have new epochs
    heal(history)


def _require_failing_status(cluster, lost):
    """The survivors are a quorum, but cannot commit the successor ledger. So no client accepts an epoch."""
    cause = f"because the ledger cannot be committed without {', '.join(lost)}"
    for party, line in (
        (OPERATOR, f"keyquorum status {AS_OPERATOR}"),
        (COORDINATOR, f"keyquorum-coordinator status --dir {COORDINATOR}"),
    ):
        command = cluster.begin(party, line)
        clock.run(60, lambda command=command: command.is_over)
        said = " ".join(command.process.output.getvalue().split())
        command.process.kill()
        if command.result != 1 or not re.search(f"failing: nothing decrypts under k0 epoch 1.*{cause}", said):
            raise ViolationError(Invariant.READY, f"nothing decrypts, and `{line}` says: {said}")


def _start_successor(cluster, operator_options=""):
    """Follows docs/guides/incidents/coordinator-loss.md. Returns the commands of the members that are left."""
    cluster.kill(COORDINATOR)
    _STORE.rename("kept-store")
    shutil.rmtree(COORDINATOR)
    cluster.create_coordinator("--replace --anyway")  # the store is put back below
    shutil.rmtree(_STORE, ignore_errors=True)
    Path("kept-store").rename(_STORE)
    cluster.start(COORDINATOR)
    clock.run(1)
    join = f"join {cluster._link()}"
    words = _words_of(COORDINATOR)
    options = f"--role operator --name {OPERATOR} --words '{words}' {operator_options} {AS_OPERATOR}"
    operator = cluster.begin(OPERATOR, f"keyquorum {join} {options}")
    clock.run(10, lambda: "Waiting" in operator.process.output.getvalue())
    own_words = re.findall(_WORDS, operator.process.output.getvalue())[0]
    cluster.run(COORDINATOR, f"keyquorum-coordinator trust '{own_words}' --dir {COORDINATOR}")
    clock.run(5)  # the operator could sign now, before any custodian has joined
    members = [name for name in (*cluster.custodians, WORKER, *OWNERS) if Path(name).exists()]
    return [operator, *(cluster.begin(name, cluster.join_line(name)) for name in members)]


def _require_one_roster_of_each_version(cluster):
    digests = {}
    for node in (*cluster.custodians, COORDINATOR):
        if (file := Path(node, "roster.json")).exists():
            roster = peek_roster(file.read_bytes())
            if digests.setdefault(roster.version, roster.digest) != roster.digest:
                raise ViolationError(Invariant.RECOVERS, f"two rosters of version {roster.version} were signed")
