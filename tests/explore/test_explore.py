"""Tests that a search over all orders of messages finds no attack on the custodian's code.

When the rules that prevent the known attacks are removed, the search must find those attacks. ``make explore`` runs the
longer searches.

``test_epochs.py`` has longer stories of certificates and erasures, without the messages of their ceremonies.
"""

from __future__ import annotations

import dataclasses
import shutil
from contextlib import ExitStack, closing, contextmanager

import pytest

from keyquorum_core.backup.recovery_statement_checks import judge
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy
from keyquorum_core.ceremony.rebuild import REBUILD_REQUEST_TYPE, RebuildRequest
from keyquorum_core.ceremony.states import CeremonyState as Stage
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import sign
from keyquorum_custodian.backup import rejoin
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.ceremonies.rebuild import RebuildParticipant
from keyquorum_custodian.ceremonies.steps import Steps
from keyquorum_custodian.decide.ceremonies import making as make_checks
from keyquorum_custodian.keystore.records import SeedRecords, plain
from tests.explore.histories import Histories
from tests.explore.machine import Machine, repeatable
from tests.explore.messages import Move, write_making
from tests.explore.restores import SearchWithRestores, after_losses, replacement, serving
from tests.explore.search import Search, Violation
from tests.support.bed.clock import Clock
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Make, Rebuild
from tests.support.custodian import new_roster

pytestmark = pytest.mark.slow

HOURLY = KeyPolicy(rotate_after_seconds=3600, retain_seconds=600)
CORRUPT = "is-1"


@pytest.fixture
def committee(tmp_path):
    """Its key is due for a rotation."""
    with repeatable(), closing(found_committee(tmp_path / "first", clock=(clock := Clock()))) as committee:
        committee.generate(policy=HOURLY)
        clock.now += 3600
        committee.commit()
        yield committee


@contextmanager
def machines_of(committees, restored=()):
    """Yields the histories, and all custodians by name. The ``restored`` ones lose their disks in this order."""
    histories = Histories(committees)
    with ExitStack() as stack:
        for committee in committees:
            stack.callback(committee.close)
        losses = {name: roster for roster, name in enumerate(restored, 1)}
        machines = (Machine(name, histories, losses.get(name, 0)) for name in committees[0].ids)
        yield histories, {machine.name: stack.enter_context(closing(machine)) for machine in machines}


def following(committee):
    """The same custodians under the next roster, in which another machine has the corrupt custodian's place."""
    committee.close()
    later = committee.copy(committee.folder.with_name("second"))
    shutil.rmtree(later.directory(CORRUPT))
    new_roster(later, replace=CORRUPT)
    later.open_all()
    committee.open_all()
    return later


def rotations(committee, machines, numbers):
    """Rotations that the key's own policy orders, as the coordinator alone can start them."""
    start = {name: machine.opened[0] for name, machine in machines.items()}
    written = []
    for number in numbers:
        make = Make.rotate(committee, "key-1", ordered_by=OrderedBy.POLICY, epoch=number)
        written.append(write_making(machines, start, make.plan, make.envelope))
    return written


def repair_moves(committee, stranger=None):
    """A repair of the corrupt custodian; and a stranger who asks within it."""
    repair = Rebuild(committee, "key-1", 1, CORRUPT, ordered_by=OrderedBy.POLICY)

    def request(identity):
        asked = RebuildRequest(repair.plan.digest, CORRUPT, RecipientKey.generate().public, int(committee.clock()))
        return sign(identity, REBUILD_REQUEST_TYPE, asked.to_payload())

    own = request(committee.nodes[CORRUPT].keystore.identity())
    yield Move("propose", lambda custodian, _: custodian.propose(repair.envelope, repair.certificate))
    yield Move("give", lambda custodian, _: custodian.give(repair.id, own))
    if stranger is not None:
        asked = request(stranger)
        yield Move("give to a stranger", lambda custodian, _: custodian.give(repair.id, asked), never=True)


def search(committee, numbers, *, repair=False, roster=False):
    """Returns the number of states."""
    committees = [committee, following(committee)] if roster else [committee]
    with machines_of(committees) as (histories, machines):
        written = rotations(committee, machines, numbers)
        moves = {
            f"rotation {place}": list(rotation.moves(other for other in written if other is not rotation))
            for place, rotation in enumerate(written, 1)
        }
        if repair:
            moves["repair"] = list(repair_moves(committee, committees[1].nodes[CORRUPT].identity if roster else None))
        honest = [machine for name, machine in machines.items() if name != CORRUPT]
        return Search(histories, honest, moves, written).run()


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("numbers", "options", "least"),
    [
        ((2, 2), {"repair": True}, 10_000),
        ((2,), {"repair": True, "roster": True}, 10_000),
        pytest.param((2, 3), {"repair": True}, 25_000, marks=pytest.mark.release_check),
        pytest.param((2, 3), {"roster": True}, 100_000, marks=pytest.mark.release_check),
    ],
    ids=[
        "two ceremonies and a repair",
        "a ceremony, a repair, a roster",
        "two numbers",
        "two numbers, a roster",
    ],
)
@pytest.mark.timeout(3600)
def test_no_order_of_messages_breaks_a_promise(committee, numbers, options, least):
    assert search(committee, numbers, **options) > least


def search_with_restores(committee, made_after):
    """Both honest custodians are lost, one after the other, and return from backups. ``made_after``: the numbers of
    losses after which the coordinator can have epoch 2 made. The first to return can also get its seeds again."""
    lost = [name for name in committee.ids if name != CORRUPT]
    committees = after_losses(committee, lost)
    with machines_of(committees, lost) as (histories, machines):
        written = []
        for losses in made_after:
            make = Make.rotate(committees[losses], "key-1", ordered_by=OrderedBy.POLICY, epoch=2)
            written.append(write_making(machines, serving(histories, machines, losses), make.plan, make.envelope))
        thief = committee.nodes[lost[0]].identity
        moves = {f"rotation {place}": list(rotation.moves()) for place, rotation in enumerate(written, 1)}
        moves["replacement"] = list(replacement(histories, machines, 1, lost[0], written[0], thief))
        return SearchWithRestores(histories, [machines[name] for name in lost], moves, written, machines[CORRUPT]).run()


@pytest.mark.parametrize(
    ("made_after", "least"),
    [((0, 2), 1000), pytest.param((0, 1, 2), 10_000, marks=pytest.mark.release_check)],
    ids=["twice", "three times"],
)
def test_no_order_of_losses_and_returns_breaks_a_promise(committee, made_after, least):
    assert search_with_restores(committee, made_after) > least


def test_without_signed_numbers_it_finds_an_epoch_made_twice(committee, monkeypatch):
    """A custodian that was told to cancel goes on to sign another certificate for the same epoch number."""
    monkeypatch.setattr(make_checks, "_check_number", lambda context, plan, newest: None)
    monkeypatch.setattr(SeedRecords, "sign_epoch", SeedRecords.take_epoch)
    with pytest.raises(Violation, match="epoch 2 was made 2 times"):
        search(committee, (2, 2))


def test_without_waiting_for_the_ledger_it_finds_an_epoch_that_is_not_committed(committee, monkeypatch):
    monkeypatch.setattr(CeremonyContext, "require_committed", lambda *_: None)
    with pytest.raises(Violation, match="uses epoch 2 before it is committed"):
        search(committee, (2,))


def test_without_checks_of_repeated_messages_it_finds_seeds_given_to_a_stranger(committee, monkeypatch):
    """A co-holder that has already given its seeds gives them again, to the custodian that the current roster names."""

    async def give(self, ceremony_id, request):
        context, row = self._context, self._context.row(ceremony_id)
        plan = CeremonyPlan.parse(row.plan) if row.state is Stage.GIVEN else context.plan(row, Stage.GIVEN)
        to = self._open_request(plan, request)
        seeds = context.keystore.held_seeds(context.keystore.epoch(plan.key_id, plan.epoch))
        if row.state is not Stage.GIVEN:
            with context.keystore.transaction():
                context.keystore.move_ceremony(ceremony_id, Stage.GIVEN, context.now())
        return self._gift(plan, plain(seeds), to)

    check = Steps._check_step

    async def check_first_time_only(self, row, *others):
        return self._context if row.state is Stage.GIVEN else await check(self, row, *others)

    monkeypatch.setattr(RebuildParticipant, "give", give)
    monkeypatch.setattr(Steps, "_check_step", check_first_time_only)
    with pytest.raises(Violation, match="give to a stranger"):
        search(committee, (), repair=True, roster=True)


def test_without_what_others_saw_it_finds_an_epoch_made_twice(committee, monkeypatch):
    """Both honest custodians signed the certificate of epoch 2, and each lost the record of it. They sign another."""
    forgetful = lambda *said, **known: dataclasses.replace(judge(*said, **known), signed={})  # noqa: E731
    monkeypatch.setattr(rejoin, "judge", forgetful)
    with pytest.raises(Violation, match="epoch 2 was made 2 times"):
        search_with_restores(committee, (0, 2))
