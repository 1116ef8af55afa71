"""Takes a custodian's stored notices and its erasures through every way to leave out, reorder and repeat notices.

All custodians have consented to an erasure by policy after a release. Then the owner has asked to keep the epoch.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, nullcontext
from functools import cache, partial
from itertools import permutations, product
from types import SimpleNamespace
from typing import NamedTuple

from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes.epochs import ERASURE, Erasure
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER, DataNotice
from keyquorum_custodian.ceremonies.ledger_effects import LedgerEffects
from keyquorum_custodian.trust.data_notices import DataNotices, needing
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.cluster.make_epoch_vectors import EVERYONE, ceremony
from scripts.vectors.vector_files import NOW
from tests.explore.kept.custodian import Custodian
from tests.explore.kept.families import END, OF_ALICE, owned, roster, signed
from tests.explore.kept.search import Broken

ERASED, FORGOTTEN = "an epoch is erased that its owner keeps", "a notice that keeps an epoch is forgotten"


def _notice(change: str, ahead: int = 0) -> bytes:
    files, until = ((), END) if change == POSTPONE else (("ab" * 32,), 0)
    said = DataNotice("demo", "demo", 1, "alice", 1000 * (NOW + ahead), change, files, until)
    return owned(Notice(**OF_ALICE, notice=said))(None, NOW)


@cache
def _changes() -> dict[str, bytes]:
    made = {DEREGISTER: _notice(DEREGISTER, ahead=100), REGISTER: _notice(REGISTER), POSTPONE: _notice(POSTPONE)}
    erasure = Erasure("demo", 1, "ab" * 32, OrderedBy.POLICY, ceremony("erase"), FIRST.digest)
    sign = signed(ERASURE, write_members(erasure), erasure.topic, *EVERYONE)
    release = _Before(name_of(made[DEREGISTER]).digest)
    return made | {ERASURE: sign(lambda _: release, NOW)}


class _Before(NamedTuple):
    digest: str


class _KeyAgent(Custodian):
    """A custodian that also follows the changes about keys."""

    def start(self) -> None:
        log = str(len(self.sizes) - 1)
        self.disk.change("INSERT INTO ledger_reading VALUES (?, 0, x'', 0, 0, 0)", log)
        self.disk.change("INSERT INTO accepted_logs VALUES (?, NULL, ?)", log, len(self.sizes))
        self.disk.transaction = lambda **_: nullcontext()
        self.disk.epoch = lambda *_: SimpleNamespace(state="retired")
        super().start()
        control = SimpleNamespace(has_held=lambda *_: True, earlier=lambda _: (), is_retired=lambda _: False)
        members = SimpleNamespace(was_revoked=lambda *_, **__: False, had_left=lambda *_, **__: False)
        notices = DataNotices(self.disk, control, None, members=members, clock=lambda: NOW)
        self.disk.ceremonies_of = self._erase
        context = SimpleNamespace(changes=self.changes, sources=self.sources, keystore=self.disk, now=lambda: NOW)
        context.needing = partial(needing, self.disk)
        self.changes.listeners.append(LedgerEffects(context, notices.keep_entered, lambda: True))

    def _erase(self, *_) -> None:
        """The first thing that :meth:`Destroying.carry_out` asks for once it will erase."""
        raise Broken(ERASED)

    def enter(self, names, decided: bool = True) -> None:
        self.read(*(_changes()[each] for each in names))
        if decided:
            self.decide(self.sizes[-1][0])


def _logs(names) -> Iterator[tuple[tuple[str, ...], tuple[str, ...]]]:
    """The changes of a new log from before the admin's approval, and those from after it."""
    for size in range(len(names) + 1):
        for order in permutations(names, size):
            yield from ((order[:at], order[at:]) for at in range(size + 1))


def search() -> int:
    """Returns the number of ways in which the erasure was valid. Raises :class:`Broken`."""
    valid = 0
    # Short stories come first, so that a removed defence is found early.
    for length, keeps, decided in product((1, 2), (REGISTER, POSTPONE), (True, False)):
        for story in product(_logs((DEREGISTER, keeps)), repeat=length):
            try:
                valid += _walk(keeps, decided, story)
            except Broken as broken:
                raise Broken(f"{broken}: {keeps}, decided: {decided}, new logs: {story}") from None
    return valid


def _walk(keeps: str, decided: bool, story) -> bool:
    with closing((custodian := _KeyAgent()).disk):
        custodian.read(roster())
        custodian.enter([DEREGISTER])
        custodian.enter([keeps], decided)
        for before, after in story:
            custodian.follow([roster(), *(_changes()[each] for each in before)], NOW + 10)
            custodian.enter(after)
            if not needing(custodian.disk, "demo", 1, NOW):
                raise Broken(FORGOTTEN)
        custodian.enter([ERASURE])
        return custodian.changes.index_of(name_of(_changes()[ERASURE]).digest) is not None
