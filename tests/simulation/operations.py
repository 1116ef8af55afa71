"""What owners and operators do. Each step acts through the real client, and then updates or asks the model."""

import io
import json
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import patch

from keyquorum import Reason, StateError
from keyquorum_coordinator.jobs.stored.store import JobStore
from tests.simulation import programs
from tests.simulation.cluster import AS_OPERATOR, CONTROLS
from tests.simulation.kernel import clock
from tests.simulation.model import (
    MAYBE,
    NO,
    YES,
    DataSet,
    Grant,
    Invariant,
    Job,
    Key,
    Secret,
    Service,
    ViolationError,
    after,
    content_of,
)
from tests.simulation.stories import OPERATOR, WORKER, step

LATER = 1800
_HEADER_BYTES = 49  # docs/spec/small-ciphertext.md
_RULES = 'classification = "research"\nregions = ["eu"]\n'
_numbers = count()


def _new_path():
    return Path(f"file-{clock.now:.0f}-{next(_numbers)}")


def _folder(files):
    folder = _new_path()
    folder.mkdir()
    for name, text in files.items():
        (folder / name).write_text(text)
    return folder


def _add(history, kind, name, owner, key, epoch, **more):
    thing = kind(name=name, owner=owner, key=key.name, epochs={epoch}, **more)
    history.model.things[name] = thing
    return thing


def _controls(model, thing):
    """Whether its owner can change it."""
    return min(model.stands(thing.owner), thing.exists)


# -- keys


@step("keys", 0.5)
def create_key(history, new_key):
    outcome = history.call(OPERATOR, lambda client: client.key_create(new_key))
    history.must_work(outcome)
    if outcome.ok:
        history.model.things[new_key] = Key(new_key, outcome.value.epoch)


@step("keys", 2)
def rotate(history, key):
    before = key.newest
    outcome = history.call(OPERATOR, lambda client: client.key_rotate(key.name))
    history.must_work(outcome)
    _require_epoch(outcome, key, before + 1)


@step("keys")
def show_key(history, key):
    before = key.newest
    outcome = history.call(OPERATOR, lambda client: client.key(key.name))
    history.must_work(outcome, invariant=Invariant.DONE)
    _require_epoch(outcome, key, before)


def _require_epoch(outcome, key, least):
    if outcome.ok:
        if outcome.value.epoch < least:
            raise ViolationError(Invariant.DONE, f"{key.name} has epoch {outcome.value.epoch}, not {least}")
        key.newest = max(key.newest, outcome.value.epoch)


@step("keys")
def erase(history, key):
    """Destroys the oldest retired epoch."""
    epoch = len(key.erased) + 1
    if epoch < key.newest:
        approve = history.cluster.approve
        outcome = history.call(OPERATOR, lambda client: client.key_destroy(key.name, epoch), meanwhile=approve)
        key.erased[epoch] = after(key.erased.get(epoch, NO), YES, outcome.ok)


# -- small secrets


@step("always", 2, classification=("research", "payroll"))
def encrypt(history, owner, key, classification, new_secret):
    def work(client):
        with client.cipher(key.name, name=classification, classification=classification, stock=2) as cipher:
            return cipher.encrypt(content_of(new_secret))

    outcome = history.call(owner, work)
    history.must_work(outcome, min(history.model.stands(owner), history.model.permitted[classification]))
    if outcome.ok:
        _require_new_slot(history.model, new_secret, outcome.value)
        epoch = int.from_bytes(outcome.value[5:9])  # docs/spec/small-ciphertext.md
        _add(history, Secret, new_secret, owner, key, epoch, classification=classification, ciphertext=outcome.value)


def _require_new_slot(model, name, ciphertext):
    """A reader keeps the keys that it got, even after its removal. So without ``reuse``, no slot may repeat."""
    for earlier in model.all(Secret):
        if earlier.ciphertext[:_HEADER_BYTES] == ciphertext[:_HEADER_BYTES]:
            raise ViolationError(Invariant.REVOKED, f"whoever has read {earlier.name} holds the key of {name}")


@step("teams", 0)
def lose_reserve(history, owner):
    """Only for written stories: after this loss, a malicious or restored coordinator can repeat a spare slot."""
    (database,) = Path(owner).rglob("slots.sqlite")
    database.unlink()


@step("always", 3)
def decrypt(history, person, secret):
    def work(client):
        with client.cipher(secret.key, name=secret.classification, classification=secret.classification) as cipher:
            return cipher.decrypt(secret.ciphertext)

    is_allowed = min(history.model.acts_for(person, secret.owner), history.model.is_usable(secret))
    history.check_key_commitment(history.call(person, work, team=secret.owner), person, secret, is_allowed)


# -- data sets and grants


@step("always", 1.5)
def push(history, owner, key, new_data):
    plain = _folder({"plain": content_of(new_data).decode()}) / "plain"
    names = {"classification": "research", "name": new_data}
    sealed = history.call(owner, lambda client: client.encrypt(key.name, plain, Path(f"{new_data}.kqs"), **names))
    history.must_work(sealed, history.model.stands(owner))
    if sealed.ok:
        data = _add(history, DataSet, new_data, owner, key, sealed.value.epoch, first_epoch=sealed.value.epoch)
        outcome = history.call(data.owner, lambda client: client.data_push(f"{new_data}.kqs"))
        data.exists = after(NO, YES, outcome.is_honest_ok)
        history.must_work(outcome, history.model.stands(owner))


def _read(client, file):
    plain = io.BytesIO()
    client.decrypt(file, plain)
    return plain.getvalue()


def _right_to(model, person, data):
    """The team for which the person acts, and whether that gives it the data. A grantee acts for itself."""
    if person == data.owner or model.acts_for(person, data.owner) > model.is_granted(person, data):
        return data.owner, model.acts_for(person, data.owner)
    return person, max(model.is_granted(person, data), min(model.is_successor(person, data.owner), MAYBE))


def pull_and_read(data, client):
    file = _new_path()
    client.data_pull(f"{data.owner}/{data.name}", file)
    return _read(client, file)


@step("always", 2)
def pull(history, person, data):
    work = partial(pull_and_read, data)
    team, has_right = _right_to(history.model, person, data)
    is_allowed = min(has_right, history.model.is_usable(data))
    is_stored = data.exists
    history.check_key_commitment(history.call(person, work, team=team), person, data, is_allowed, is_stored)


@step("always")
def open_copy(history, person, data):
    """Opens the file that the owner has pushed. Others may need the stored data set for that."""
    team, has_right = _right_to(history.model, person, data)
    is_allowed = min(has_right, history.model.is_usable(data, {data.first_epoch}))
    outcome = history.call(person, lambda client: _read(client, Path(f"{data.name}.kqs")), team=team)
    history.check_key_commitment(outcome, person, data, is_allowed, YES if team == data.owner else MAYBE)


@step("keys", 3)
def rewrap(history, data):
    """Its new header has a copy in the store, so no restore of the coordinator may undo it."""
    model = history.model
    epoch = model.things[data.key].newest
    if epoch > max(data.epochs):
        outcome = history.call(data.owner, lambda client: client.data_rewrap(data.name, to_epoch=epoch))
        if f"epoch {epoch} of key {data.key} takes no new data" in outcome.error:
            show_key(history, model.things[data.key])  # a rotation without an answer may have happened
        if model.things[data.key].newest == epoch:
            history.must_work(outcome, min(_controls(model, data), model.is_usable(data)), Invariant.OPENS)
        data.epochs = {epoch} if outcome.is_honest_ok else data.epochs | {epoch}


@step("grants", 0.5)
def remove(history, data):
    outcome = history.call(data.owner, lambda client: client.data_remove(data.name, force=True))
    history.must_work(outcome, _controls(history.model, data), Invariant.DONE)
    data.exists = after(data.exists, NO, outcome.is_honest_ok)
    _end(history.model.grants(data), outcome)


def _end(grants, outcome):
    """A grant without an answer can still arrive later."""
    for ended in grants:
        ended.holds = after(ended.holds, NO, outcome.ok and bool(ended.id))


@step("grants", 3)
def grant(history, data, other, new_grant):
    if other != data.owner:
        limits = {"to": other, "until": "30d", "decrypt": True}
        outcome = history.call(data.owner, lambda client: client.grant_create(data.name, **limits))
        model = history.model
        is_allowed = min(_controls(model, data), model.stands(other), model.is_usable(data))
        history.must_work(outcome, is_allowed, Invariant.DONE)
        _end(model.grants(data, other), outcome)
        grant_id = outcome.value.id if outcome.ok else ""
        history.model.things[new_grant] = Grant(data, other, grant_id, after(NO, YES, outcome.is_honest_ok))


@step("grants", 2)
def revoke_grant(history, grant):
    if grant.id:
        outcome = history.call(grant.data.owner, lambda client: client.grant_revoke(grant.id))
        history.must_work(outcome, min(_controls(history.model, grant.data), grant.holds), Invariant.DONE)
        _end([grant], outcome)


@step("grants")
def compute(history, person, data):
    """Runs a job that copies the data set."""
    model = history.model
    folder = _job_folder(history, "", f'[data]\n"{data.owner}/{data.name}" = "/data/set"\n')
    team, has_right = _right_to(model, person, data)
    is_allowed = min(has_right, model.is_usable(data))
    is_stored = data.exists
    outcome = history.call(person, lambda client: _echo(client, client.submit(folder, key=data.key).id), team=team)
    history.check_key_commitment(outcome, person, data, is_allowed, is_stored)


@step("always", 0.7)
def list_rights(history, owner):
    """The owner's lists show each grant and each service that is in force as active, and no other."""
    model = history.model
    if model.stands(owner) != YES or history.faults:
        return
    outcome = history.call(owner, lambda client: (client.grants(), client.services()))
    history.must_work(outcome, invariant=Invariant.DONE)
    if not outcome.is_honest_ok:
        return
    grants, services = outcome.value
    active = {record.id for record in grants if record.state == "active"}
    active |= {record.name for record in services if record.state == "active"}
    rights = {grant.id: grant.holds for grant in model.all(Grant) if grant.id and grant.data.owner == owner}
    rights |= {own.name: min(own.exists, -own.is_revoked) for own in model.all(Service) if own.owner == owner}
    for name, holds in rights.items():
        if holds == (NO if name in active else YES):
            raise ViolationError(
                Invariant.DONE, f"{owner}'s list shows {name} as {'active' if holds == NO else 'ended'}"
            )


# -- teams, transfers and revoked owners


@step("teams", 2)
def add_member(history, owner, other):
    _set_member(history, owner, other, YES, lambda client: client.team_add(other, until="30d"))


@step("teams", 2)
def remove_member(history, owner, other):
    _set_member(history, owner, other, NO, lambda client: client.team_remove(other))


@step("teams", 0.7)
def member_push(history, owner, other, key):
    """The model does not follow this data set. It gives the store a header that the owner has not signed."""
    plain = _folder({"plain": "of a member"}) / "plain"

    def work(client):
        client.encrypt(key.name, plain, plain.with_suffix(".kqs"), classification="research", name=plain.parent.name)
        return client.data_push(plain.with_suffix(".kqs"))

    if owner != other and history.model.acts_for(other, owner) == YES:
        history.call(other, work, team=owner)


@step("teams", 0)
def member_remove(history, other, data):
    outcome = history.call(other, lambda client: client.data_remove(data.name, force=True), team=data.owner)
    if outcome.ok and history.model.acts_for(other, data.owner) == NO:
        raise ViolationError(Invariant.OPENS, f"{other} removed {data.name}")
    data.exists = after(data.exists, NO, outcome.is_honest_ok)


def _set_member(history, owner, member, wanted, function):
    if owner != member:
        team = history.model.teams[owner]
        outcome = history.call(owner, function)
        is_due = YES if wanted == YES else team.get(member, NO)
        history.must_work(outcome, min(is_due, *map(history.model.stands, (owner, member))))
        team[member] = after(team.get(member, NO), wanted, outcome.ok)


@step("transfers", 0.4)
def transfer(history, owner, other):
    """The model follows one transfer in each story."""
    if owner != other and not history.model.transfers:
        history.call(owner, lambda client: client.transfer(other))
        accepted = history.call(other, lambda client: client.transfer_accept(owner))
        clock.run(8)  # the waiting period
        shown = history.call(other, lambda client: client.owner(owner).controller)
        history.model.transfers[owner] = other, after(NO, YES, accepted.ok and shown.value == other)


@step("revocations", 0)
def remove_person(history, other):
    """The operators remove an owner. The coordinator helps that person, and still accepts its certificate."""
    owners = json.loads(Path("cluster.yaml").read_text())["owners"]
    history.cluster.declare(owners={name: words for name, words in owners.items() if name != other})
    with patch("keyquorum_coordinator.board.store.refuse_earlier"):
        outcome = _apply(history)
    history.model.removed[other] = after(history.model.removed.get(other, NO), YES, outcome.ok)


@step("revocations", 0.4)
def revoke_owner(history, other):
    _set_revoked(history, other, YES, "")


@step("revocations")
def lift_revocation(history, other):
    if history.model.revoked.get(other, NO) != NO:
        _set_revoked(history, other, NO, "--lift")


def _set_revoked(history, owner, wanted, option):
    line = f"keyquorum revoke owner {owner}/{owner}.pub.json --reason test {option} {AS_OPERATOR}"
    revoked = history.model.revoked
    outcome = history.command(OPERATOR, line)
    history.must_work(outcome, YES if revoked.get(owner, NO) == -wanted else MAYBE)
    revoked[owner] = after(revoked.get(owner, NO), wanted, outcome.ok)


# -- services


@step("services")
def create_service(history, owner, key, new_service):
    settings = f'{_RULES}name = "{new_service}"\nshared = true\nsecrets.TOKEN.file = "token"\n'
    settings += f'env.A = "{history.marks.mark}"\nsecrets.{history.marks.mark}.file = "token"\n'
    settings += '[[machines]]\nsev-snp.image = "development platform"\n'
    folder = _folder({"service.toml": settings, "token": content_of(new_service).decode()})
    outcome = history.call(owner, lambda client: client.service_create(folder, key=key.name, until="30d"))
    history.must_work(outcome, history.model.stands(owner))
    if outcome.ok:
        exists = after(NO, YES, outcome.is_honest_ok)
        _add(history, Service, new_service, owner, key, outcome.value.epoch, exists=exists)


@step("services", 2)
def lease(history, service):
    model = history.model
    agent = partial(programs.agent, Path(WORKER).absolute(), f"{service.owner}/{service.name}")
    has_owner = MAYBE if service.owner in model.transfers else model.stands(service.owner)
    is_allowed = min(-service.is_revoked, has_owner, model.is_usable(service))
    outcome = history.run(history.cluster.process(WORKER), agent)
    history.check_key_commitment(outcome, service.owner, service, is_allowed, service.exists)


@step("services")
def revoke_service(history, service):
    outcome = history.call(service.owner, lambda client: client.service_revoke(service.name))
    history.must_work(outcome, min(_controls(history.model, service), -service.is_revoked), Invariant.DONE)
    service.is_revoked = after(service.is_revoked, YES, outcome.ok)


# -- jobs


def _job_folder(history, text, more=""):
    mark = history.marks.mark
    resources = "[resources]\ncpus = 1\nmemory_mib = 64\ngpus = 0\noutput_mib = 1\n"
    settings = f'{_RULES}entrypoint = ["echo", "{mark}"]\nenv.{mark} = "{mark}"\n{resources}{more}'
    return _folder({"input": text, mark: mark, "job.toml": settings})


def _echo(client, job_id):
    with client.result(job_id) as result:
        if result.statement.outcome != "completed":
            raise StateError(Reason.STATE, f"the job is {result.statement.outcome}: {result.statement.reason}")
        return bytes(result.files["echo"])


def run_job(history, key, client):
    return _echo(client, client.submit(_job_folder(history, "a job"), key=key.name).id)


@step("jobs", 3, when=("now", "later"))
def submit(history, owner, key, when, new_job):
    folder = _job_folder(history, content_of(new_job).decode())
    wait = LATER if when == "later" else 0
    options = {"key": key.name, "not_before": f"{wait}s" if wait else None}
    outcome = history.call(owner, lambda client: client.submit(folder, **options))
    history.must_work(outcome, history.model.stands(owner))
    if outcome.is_honest_ok:
        job = outcome.value.job
        _add(history, Job, new_job, owner, key, job.epoch, id=job.id, not_before=clock.now + wait)


@step("jobs", 2)
def result(history, job):
    """A job can fail during faults. But it stays known, and a result that was there once stays."""
    model = history.model
    shown = history.call(job.owner, lambda client: client.job(job.id))
    history.must_work(shown, model.stands(job.owner), Invariant.DONE)
    if job.has_result or (shown.is_honest_ok and shown.value.state == "completed"):
        outcome = history.call(job.owner, lambda client: _echo(client, job.id))
        job.has_result = True
        is_allowed = min(model.stands(job.owner), model.is_usable(job), job.exists)
        history.check_key_commitment(outcome, job.owner, job, max(is_allowed, MAYBE))  # the owner keeps the job's key


@step("jobs", 2)
def cancel(history, job):
    outcome = history.call(job.owner, lambda client: client.cancel(job.id))
    is_stopped = outcome.is_honest_ok and outcome.value.state == "cancelled"
    if is_stopped or (outcome.ok and outcome.value.cancellation_confirmed):
        job.cancelled_at = job.cancelled_at or clock.now


@step("jobs", 0)
def feign_cancel(history, job):
    """The coordinator reports the job as cancelled, and still gives it to a worker. Custodians must refuse it."""

    async def feigned(store, job_id, why):
        return replace(await store.get(job_id), cancelling=True)

    with patch.object(JobStore, "cancel", feigned):
        outcome = history.call(job.owner, lambda client: client.cancel(job.id))
    if outcome.ok and not history.faults:
        job.cancelled_at = job.cancelled_at or clock.now


@step("jobs", 0.5)
def refuse_cancel(history, job):
    """The coordinator answers that the job has failed, and still gives it to a worker. Custodians must refuse it."""

    async def refused(store, job_id, why):
        raise StateError(Reason.STATE, f"job {job_id} has failed")

    with patch.object(JobStore, "cancel", refused):
        outcome = history.call(job.owner, lambda client: client.cancel(job.id))
    if not (history.faults or outcome.was_lied_to) and history.model.stands(job.owner) == YES:
        job.cancelled_at = job.cancelled_at or clock.now


@step("revocations")
def revoke_job(history, job):
    job.exists = MAYBE
    if history.command(OPERATOR, f"keyquorum revoke job {job.id} --reason test {AS_OPERATOR}").ok:
        job.revoked_at = job.revoked_at or clock.now


# -- policies and rosters


@step("policies", 0.3, verdict=("permit", "forbid"))
def payroll(history, verdict):
    names = ("research", "payroll") if verdict == "permit" else ("research",)
    history.cluster.declare(classifications=dict.fromkeys(names, CONTROLS))
    history.declared_payroll = YES if verdict == "permit" else NO
    _apply(history)


@step("rosters", 0.8)
def new_roster(history):
    history.cluster.declare(log_url=f"http://127.0.0.1:{8000 + next(_numbers)}")
    _apply(history)
    history.faults.add(("restarts", ""))  # each node restarts its listeners


def _apply(history):
    outcome = history.procedure(partial(history.cluster.apply, seconds=history.patience))
    permitted = history.model.permitted
    permitted["payroll"] = after(permitted["payroll"], history.declared_payroll, outcome.ok)
    history.must_work(outcome)
    return outcome
