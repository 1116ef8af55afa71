"""Kills a custodian before and after every write of every kind of ceremony.

After a restart, it either finishes the ceremony or abandons it with the previous epoch intact. The keys of all earlier
jobs still derive unchanged. The suite tests one custodian in each role of each kind, with 2 of 3. ``make soak`` tests
all custodians, and also 3 of 5.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.ceremony.parts import SealedPart
from keyquorum_core.ceremony.states import MOVES, CeremonyKind, CeremonyState
from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.ceremonies.make import ShareStepAnswer
from tests.support.bed.clock import Clock
from tests.support.bed.committee import change_roster, found_committee
from tests.support.ceremonies import Destroy, Make, Rebuild, derived_by_holders, free_epoch, leave_behind
from tests.support.custodian import THREE, TWO_OF_THREE, Committee
from tests.support.fuses import Death, Fuse, MortalKeystore, burning, restart, survive

pytestmark = [pytest.mark.slow, pytest.mark.sampled]

LOST = "no-1"
SOAK = bool(os.environ.get("KEYQUORUM_RELEASE_CHECK"))
FIVE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"), ("jp-1", "JP"), (LOST, "NO"))
COMMITTEES = {"2 of 3": (THREE, TWO_OF_THREE), "3 of 5": (FIVE, {"at_least": 3})}
WHICH = list(COMMITTEES) if SOAK else ["2 of 3"]


# -- ceremonies whose custodians may die in any step -------------------------------------------------------------------


def commit_sturdily(committee: Committee, change: bytes) -> None:
    committee.ledger.enter(change)
    for name in committee.ids:
        survive(committee, name, lambda name=name: committee.ledger.bring(committee.open(name).witness))


class SturdyMake(Make):
    def commit(self, change: bytes) -> None:
        commit_sturdily(self.committee, change)

    def propose_one(self, name: str) -> bytes:
        return survive(self.committee, name, lambda: super(SturdyMake, self).propose_one(name))

    def share_one(self, name: str) -> ShareStepAnswer:
        return survive(self.committee, name, lambda: super(SturdyMake, self).share_one(name))

    def deliver_one(self, name: str) -> bytes:
        return survive(self.committee, name, lambda: super(SturdyMake, self).deliver_one(name))

    def confirm_one(self, name: str) -> bytes:
        return survive(self.committee, name, lambda: super(SturdyMake, self).confirm_one(name))

    def activate_one(self, name: str) -> None:
        survive(self.committee, name, lambda: super(SturdyMake, self).activate_one(name))


def asked_until_approved(committee: Committee, name: str, step: Callable[[], Any]) -> Any:
    """Propose, and approve as the custodian's admin if needed. The custodian may die at any of these steps."""
    try:
        return survive(committee, name, step)
    except StateError as error:
        if error.reason is not Reason.APPROVAL:
            raise

    def decide() -> None:
        approvals = committee.open(name).ceremonies.approvals
        for row in approvals.pending():
            approvals.decide(row.request_id, row.subject, approve=True)

    survive(committee, name, decide)
    return survive(committee, name, step)


class SturdyRebuild(Rebuild):
    def propose_one(self, name: str) -> None:
        asked_until_approved(self.committee, name, lambda: super(SturdyRebuild, self).propose_one(name))

    def give_one(self, name: str) -> tuple[bytes, SealedPart]:
        return survive(self.committee, name, lambda: super(SturdyRebuild, self).give_one(name))

    def restore_one(self) -> bytes:
        return survive(self.committee, self.target, lambda: super(SturdyRebuild, self).restore_one())


class SturdyDestroy(Destroy):
    def commit(self, change: bytes) -> None:
        commit_sturdily(self.committee, change)

    def propose_one(self, name: str) -> None:
        asked_until_approved(self.committee, name, lambda: super(SturdyDestroy, self).propose_one(name))

    def erase_one(self, name: str) -> bytes:
        return survive(self.committee, name, lambda: super(SturdyDestroy, self).erase_one(name))


# -- what there is before, what is done, who may die -------------------------------------------------------------------


class Case(ABC):
    """A kind of ceremony. ``prepare`` sets up a committee on disk once, and ``run`` is called once for each death."""

    def prepare(self, committee: Committee) -> None:
        committee.generate()
        Make.rotate(committee, "key-1").activate()

    @abstractmethod
    def run(self, committee: Committee) -> Any:
        """Run the ceremony to its end, whichever custodian dies on the way, and return it."""

    def parts(self, committee: Committee) -> dict[str, list[str]]:
        """Return the custodians by role. The suite kills the first of each role."""
        return {"each": ["is-1", *(name for name in committee.ids if name != "is-1")]}

    def epochs(self) -> tuple[int, ...]:
        """Return the epochs that can derive keys afterwards."""
        return (1, 2)


class Generates(Case):
    def run(self, committee: Committee) -> Make:
        make = SturdyMake(committee, committee.plan("key-2"))
        make.activate()
        return make


class Rotates(Case):
    def run(self, committee: Committee) -> Make:
        make = SturdyMake.rotate(committee, "key-1", epoch=free_epoch(committee, "key-1"))
        make.activate()
        return make

    def epochs(self) -> tuple[int, ...]:
        return (1, 2, 3)


class Repairs(Case):
    kind = CeremonyKind.REPAIR

    def prepare(self, committee: Committee) -> None:
        committee.generate()
        leave_behind(committee, LOST)

    def run(self, committee: Committee) -> Rebuild:
        rebuild = SturdyRebuild(committee, "key-1", 2, LOST, kind=self.kind)
        rebuild.rosters = self.rosters(committee)
        rebuild.restore()
        return rebuild

    def rosters(self, committee: Committee) -> list[bytes]:
        return []

    def parts(self, committee: Committee) -> dict[str, list[str]]:
        previous_owners = [name for name in committee.ids if name != LOST]
        return {
            "the one rebuilt": [LOST],
            "a co-holder": ["is-1", *(name for name in previous_owners if name != "is-1")],
        }


class Replaces(Repairs):
    kind = CeremonyKind.REPLACE

    def prepare(self, committee: Committee) -> None:
        committee.generate()
        Make.rotate(committee, "key-1").activate()
        (committee.folder / "first-roster.json").write_bytes(committee.roster_envelope)
        change_roster(committee, replace=LOST)

    def rosters(self, committee: Committee) -> list[bytes]:
        return [(committee.folder / "first-roster.json").read_bytes()]

    def epochs(self) -> tuple[int, ...]:
        return (2,)


class Destroys(Case):
    def run(self, committee: Committee) -> Destroy:
        destroy = SturdyDestroy(committee, "key-1", 1)
        destroy.erase()
        return destroy

    def epochs(self) -> tuple[int, ...]:
        return (2,)


CASES = {case.__name__.lower(): case() for case in (Generates, Rotates, Repairs, Replaces, Destroys)}


@pytest.fixture(scope="module")
def templates(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str, str], Committee]]:
    made: dict[tuple[str, str], Committee] = {}

    def template(which: str, what: str) -> Committee:
        if (which, what) not in made:
            custodians, rule = COMMITTEES[which]
            if what == "replaces" and custodians is THREE:  # otherwise admins approve it together with the roster
                custodians = (*THREE, ("se-1", "SE"))
            committee = found_committee(tmp_path_factory.mktemp("deaths"), custodians, rule, clock=Clock())
            CASES[what].prepare(committee)
            committee.close()
            committee.keystore = MortalKeystore
            made[which, what] = committee
        return made[which, what]

    yield template
    burning.clear()


def writes(committee: Committee, case: Case, name: str) -> int:
    """How often ``name`` writes in the ceremony."""
    fuse = burning[committee.directory(name) / "keystore.db"] = Fuse()
    case.run(committee)
    burning.clear()
    return fuse.writes


EXPECTED = {
    ("generates", "each"): 6 + 4,
    ("rotates", "each"): 6 + 4 + 1,
    ("repairs", "the one rebuilt"): 3,
    ("repairs", "a co-holder"): 2,
    ("replaces", "the one rebuilt"): 5 + 1,
    ("replaces", "a co-holder"): 4,
    ("destroys", "each"): 6 + 4,
}
"""The number of writes in each role.

These count: the steps, each request to the operator and its decision, learning an earlier roster, and overwriting the
file after the ceremony's key is erased. *erase* writes the tables, the file and the receipt. Following the ledger
until the outcome is committed takes four more writes, and a rotation retires the earlier epoch in another one.
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("which", WHICH)
@pytest.mark.parametrize("what", list(CASES))
def test_killed_at_any_write_of_any_ceremony_a_custodian_finishes_it(
    templates: Callable[[str, str], Committee], tmp_path: Path, what: str, which: str
) -> None:
    case, template = CASES[what], templates(which, what)
    count, deaths = 0, 0
    for part, names in case.parts(template).items():
        for name in names if SOAK else names[:1]:
            committee = template.copy(tmp_path / f"{count}")
            committee.open_all()
            total = writes(committee, case, name)
            committee.close()
            assert total == EXPECTED[what, part]
            for number in range(1, total + 1):
                for when in ("before", "after"):
                    count += 1
                    committee = template.copy(tmp_path / f"{count}-{number}")
                    committee.open_all()
                    before = {epoch: derived_by_holders(committee, epoch) for epoch in case.epochs() if epoch < 3}
                    burning[committee.directory(name) / "keystore.db"] = Fuse(number, when)
                    ceremony = case.run(committee)
                    assert not burning, "it did not die"
                    deaths += 1
                    check_finished(committee, case, ceremony, before)
                    committee.close()
    assert deaths == 2 * sum(
        EXPECTED[what, part] * (len(names) if SOAK else 1) for part, names in case.parts(template).items()
    )


def check_finished(committee: Committee, case: Case, ceremony: Any, before: dict[int, bytes]) -> None:
    """Check that the ceremony is finished, now and again after restarting all custodians."""
    for _ in range(2):
        for name in committee.ids:
            row = committee.open(name).keystore.ceremony(ceremony.id)
            assert row is None or str(row.state) in ("active", "given", "restored", "destroyed"), (name, row)
        for epoch in case.epochs():
            root = derived_by_holders(committee, epoch)
            assert before.get(epoch, root) == root
        if isinstance(case, Generates):
            assert derived_by_holders(committee, 1, "key-2")
        if isinstance(case, Repairs):
            assert committee.open(LOST).epochs.active("key-1", 2).indices == committee.quorum.indices_of(LOST)
        if isinstance(case, Destroys):
            with pytest.raises(AssertionError):
                derived_by_holders(committee, 1)
        committee.close()
        committee.open_all()


class GivenUpError(Exception):
    """The operator gives the ceremony up, because a custodian died during it."""


def give_up(committee: Committee, name: str, step: Callable[[], Any]) -> Any:
    try:
        return step()
    except Death:
        restart(committee, name)
        raise GivenUpError from None


@pytest.mark.sampled(1)
@pytest.mark.parametrize("what", ["rotates", "repairs", "destroys"])
def test_killed_at_any_write_before_it_is_binding_it_can_be_given_up(
    templates: Callable[[str, str], Committee], tmp_path: Path, what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every custodian cancels at the current step. Then everything is as before, and the ceremony can be repeated."""
    case, template = CASES[what], templates("2 of 3", what)
    binding = {"rotates": 5, "repairs": 2, "destroys": 4}[what]
    name = next(iter(case.parts(template).values()))[0]
    for number in range(1, binding):
        committee = template.copy(tmp_path / str(number))
        committee.open_all()
        before = derived_by_holders(committee, 1)
        burning[committee.directory(name) / "keystore.db"] = Fuse(number, "after")
        monkeypatch.setattr("tests.adversarial.keys.test_ceremony_deaths.survive", give_up)
        with pytest.raises(GivenUpError):
            case.run(committee)
        monkeypatch.undo()
        for node in committee.nodes.values():
            for row in node.keystore.ceremonies():
                if CeremonyState.CANCELLED in MOVES[row.kind][row.state]:
                    node.ceremonies.cancel(row.ceremony_id)
        assert derived_by_holders(committee, 1) == before
        assert committee.open("ch-1").epochs.active("key-1", 2).indices
        case.run(committee)
        committee.close()
