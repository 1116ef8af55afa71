"""Kills a coordinator before and after every write of every kind of ceremony.

After a restart, it continues by itself from its stored state and reaches the same result, exactly once. The answers of
a step are stored together, so it is also killed at every call to a custodian, while it has that answer only in memory.
``make soak`` tests all these calls, and the suite tests one of each kind.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select

from keyquorum_coordinator.admin.ceremonies import driver, make
from keyquorum_coordinator.storage.database import CeremonyRow, Database, KeyRow, OutboxRow, StaleRow
from keyquorum_core.ceremony.states import CeremonyKind
from tests.support.bed.ceremonies import ceremony_engine
from tests.support.bed.committee import commit_roster, found_committee
from tests.support.ceremonies import derived_by_holders
from tests.support.custodian import THREE, Committee
from tests.support.direct import DirectFanout, DirectLink, end_of
from tests.support.fuses import Death, Fuse
from tests.support.scenes.ceremony_kinds import LOST, STAGES, ApprovingLink, coordinator_database

pytestmark = [pytest.mark.slow, pytest.mark.sampled]

SOAK = bool(os.environ.get("KEYQUORUM_RELEASE_CHECK"))


@dataclass(frozen=True)
class Case:
    """The expected numbers of writes and calls in one kind of ceremony.

    ``writes`` counts the order, each change in which custodians wait for their operators, and every move. ``calls``
    counts, by step, one call to each participant, or two if it needs approval. It also counts requests for a
    certificate.
    """

    kind: CeremonyKind
    writes: int
    calls: tuple[int, ...]
    custodians: tuple[tuple[str, str], ...] = THREE
    long_step: float = 0
    """Only the move to a step that takes longer is stored."""


TWO = (("ch-1", "CH"), ("is-1", "IS"))
FOUR = (*THREE, ("se-1", "SE"))
"""Of three custodians, the admins would approve a replacement together with its roster."""
CASES = {
    each.kind: each
    for each in (
        Case(CeremonyKind.GENERATE, 1 + 5, (3, 3, 3, 3, 3)),
        Case(CeremonyKind.ROTATE, 1 + 2, (2, 2, 2, 2, 2), custodians=TWO, long_step=3600),
        Case(CeremonyKind.REPAIR, 1 + 3, (3, 3, 1, 2, 1)),
        Case(CeremonyKind.REPLACE, 1 + 4 * 2 + 3, (4, 4 * 2, 1, 3, 1), custodians=FOUR),
        Case(CeremonyKind.DESTROY, 1 + 2, (3, 3)),
    )
}


def mortal(fuse: Fuse) -> type[DirectLink]:
    """Return links whose coordinator dies at a call, either before sending it or after receiving the answer."""

    class MortalLink(ApprovingLink):
        async def call(self, method: str, request: Any) -> Any:
            fuse.writes += 1
            mine = fuse.writes == fuse.number
            if mine and fuse.when == "before":
                raise Death
            answer = await super().call(method, request)
            if mine:
                raise Death
            return answer

    return MortalLink


@pytest.fixture(autouse=True)
def steps_are_long(monkeypatch: pytest.MonkeyPatch, what: tuple[Case, Committee]) -> None:
    monkeypatch.setattr(make, "LONG_STEP", what[0].long_step)


@pytest.fixture(autouse=True)
def operators_are_awake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "APPROVAL_POLL", 0.0)


async def killed(
    committee: Committee, database_file: Path, plan: bytes, at_write: Fuse, link: type[DirectLink] = ApprovingLink
) -> None:
    """Run a ceremony until it ends or the coordinator dies. Only the coordinator's files remain."""
    asyncio.get_running_loop().set_exception_handler(_unless_death)
    database = coordinator_database(committee, database_file)
    database.fuse = at_write
    ceremonies = ceremony_engine(committee, database, DirectFanout(committee, link))
    try:
        async for _ in ceremonies.run(plan):
            pass
    except Death:
        pass
    finally:
        await ceremonies.close()
        database.close()


def _unless_death(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore the simulated death in a dead coordinator's tasks, and report every other exception."""
    if not isinstance(context.get("exception"), Death):
        loop.default_exception_handler(context)


async def started_again(committee: Committee, database_file: Path, plan: bytes) -> Database:
    """Resume like `serve` does. Then repeat the call, like a caller whose call was interrupted."""
    database: Database = coordinator_database(committee, database_file)
    ceremonies = ceremony_engine(committee, database, DirectFanout(committee, ApprovingLink))
    await ceremonies.resume()
    assert (await end_of(ceremonies, plan)).step == "done"
    await ceremonies.close()
    return database


@pytest.fixture(scope="module", params=list(CASES))
def what(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[Case, Committee]:
    case = CASES[request.param]
    template = found_committee(tmp_path_factory.mktemp(request.param), case.custodians, {"at_least": 2})
    STAGES[case.kind].prepare(template)
    commit_roster(template)
    template.close()
    return case, template


async def dies_and_is_started_again(
    folder: Path, case: Case, template: Committee, die: Callable[[Committee, Path, bytes], Any]
) -> None:
    committee = template.copy(folder)
    committee.open_all()
    stage = STAGES[case.kind]
    before = [derived_by_holders(committee, epoch) for epoch in stage.epochs]
    plan, file = stage.order(committee).envelope, folder.with_suffix(".db")
    await die(committee, file, plan)
    database = await started_again(committee, file, plan)
    assert [derived_by_holders(committee, epoch) for epoch in stage.epochs] == before
    check(database, committee, case.kind)
    database.close()
    committee.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("when", ["before", "after"])
async def test_killed_at_any_write_of_any_ceremony_a_coordinator_finishes_it(
    what: tuple[Case, Committee], tmp_path: Path, when: str
) -> None:
    case, template = what
    whole = template.copy(tmp_path / "whole")
    whole.open_all()
    writes, calls = Fuse(), Fuse()
    await killed(whole, tmp_path / "whole.db", STAGES[case.kind].order(whole).envelope, writes, mortal(calls))
    assert (writes.writes, calls.writes) == (case.writes, sum(case.calls))
    whole.close()
    for number in range(1, case.writes + 1):
        fuse = Fuse(number, when)

        async def die(committee: Committee, file: Path, plan: bytes, fuse: Fuse = fuse) -> None:
            await killed(committee, file, plan, fuse)

        await dies_and_is_started_again(tmp_path / f"{number}", case, template, die)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("when", ["before", "after"])
async def test_killed_at_any_call_of_any_ceremony_a_coordinator_finishes_it(
    what: tuple[Case, Committee], tmp_path: Path, when: str
) -> None:
    case, template = what
    last_of_each = [sum(case.calls[: step + 1]) for step in range(len(case.calls))]
    for number in range(1, sum(case.calls) + 1) if SOAK else last_of_each:
        fuse = Fuse(number, when)

        async def die(committee: Committee, file: Path, plan: bytes, fuse: Fuse = fuse) -> None:
            await killed(committee, file, plan, Fuse(), mortal(fuse))

        await dies_and_is_started_again(tmp_path / f"{number}", case, template, die)


def check(database: Database, committee: Committee, what: CeremonyKind) -> None:
    with_rows = database.run_read(
        lambda session: (
            [row.step for row in session.scalars(select(CeremonyRow))],
            [(row.epoch, row.state) for row in session.scalars(select(KeyRow))],
            [row.custodian for row in session.scalars(select(StaleRow))],
            len(session.scalars(select(OutboxRow)).all()),
        )
    )
    keys = {"generate": [(1, "active")], "rotate": [(2, "active")]}.get(what, [])
    assert with_rows == (["done"], keys, [], 1), "one ceremony, ended once, told once"
    if what == "rotate":
        assert derived_by_holders(committee, 2)
    if what == "generate":
        assert derived_by_holders(committee, 1, "key-2")
    if what in ("repair", "replace"):
        rebuilt = committee.open(LOST).epochs.active("key-1", 2 if what == "repair" else 1)
        assert rebuilt.indices == committee.quorum.indices_of(LOST)
    if what == "destroy":
        states = {committee.open(name).keystore.epochs("key-1")[0].state for name in committee.ids}
        assert states == {"destroyed"}
