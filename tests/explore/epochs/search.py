"""Visits every state of a story, and checks the promises in each. ``LIMITS`` names the exceptions."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Sequence
from contextlib import closing
from functools import cache
from itertools import pairwise

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.epochs import ERASURE, Erasure
from keyquorum_core.changes.statement import Question
from keyquorum_core.migration.epoch_lists import IMPORTED, old_epoch, old_key
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.decide.records import DESTROYED
from tests.explore.epochs.client import Client, Conclusions, Memory, Shown
from tests.explore.epochs.cluster import KEY, Cluster, Epoch
from tests.explore.epochs.custodian import Custodians, Disk, Log
from tests.explore.epochs.moves import STEPS, Moves, World, entry, with_seeds

LOST = "What no honest custodian has at the import"
GOES_BACK = "A rotation of a key whose newest epoch was not imported"
NOT_IMPORTED = "An older epoch that was not imported"
SPLIT = "A key whose honest custodians disagree about an older epoch"
LIMITS = (LOST, GOES_BACK, NOT_IMPORTED, SPLIT)
"""Each is the title of an entry in docs/guides/operator/upgrade-limits.md."""


class Broken(AssertionError):
    """A promise does not hold."""


class Search:
    """``limits`` are the exceptions that it accepts. It remembers results, so the product's code must not change."""

    def __init__(
        self, cluster: Cluster, custodians: Custodians, memory: Memory, limits: Collection[str] = LIMITS
    ) -> None:
        self.cluster, self.custodians, self.memory, self._limits = cluster, custodians, memory, limits
        self._client, self._moves = Client(cluster, custodians, memory), Moves(cluster, custodians)
        self.excused: Counter[str] = Counter()
        """How often each limit was needed."""
        self._checked: dict[World, World] = {}
        self._marks, self._returns, self._judge = cache(self._marks), cache(self._returns), cache(self._judge)
        self._erased = cache(self._erased)

    def run(self, story: str) -> int:
        """Returns the number of states. In the story, ``a|b`` is either step, and ``*`` is any. Raises ``Broken``."""
        with pytest.MonkeyPatch.context() as patch:
            self.custodians.install(patch)
            self._client.install(patch)
            with closing(self.custodians):
                return self._visit([STEPS if each == "*" else each.split("|") for each in story.split()])

    def _visit(self, steps: Sequence[Sequence[str]]) -> int:
        start = self._moves.start, 0
        came_from: dict[tuple[World, int], tuple | None] = {start: None}
        queue = deque([start])
        while queue:
            world, done = place = queue.popleft()
            told = (move for name in steps[done] for move in self._moves.step(world, name)) if steps[done:] else ()
            for position, moves in ((done, self._moves.free(world)), (done + 1, told)):
                for label, after in moves:
                    try:
                        if after not in self._checked:
                            self._checked[after] = self._check(after)
                    except Broken as error:
                        labels = [label]
                        while came_from[place] is not None:
                            label, place = came_from[place]
                            labels.append(label)
                        path = "; ".join(reversed(labels))
                        raise Broken(f"{self.cluster.title}: {error}\nafter: {path}\nhonest: {after.disks}") from None
                    if (reached := (self._checked[after], position)) not in came_from:
                        came_from[reached] = label, place
                        (queue.append if position == done else queue.appendleft)(reached)
        assert any(done == len(steps) for _, done in came_from), "the story cannot happen"
        return len(came_from)

    # -- promises ------------------------------------------------------------------------------------------------------

    def _check(self, world: World) -> World:
        """Returns the state with what commands can have reported in it."""
        _require(not world.is_misled, "a custodian signs a plan that goes back before its own newest epoch")
        if not world.log:
            return world
        entered = self._entered(world.log)
        self._check_ledger(world, entered)
        serving = [each for each in world.disks if each.log]
        invented = (self.cluster.invented(number) for number in range(max(1, world.highest - 1), world.highest + 2))
        epochs = (*world.made, *invented)
        found = self._client.conclusions(serving, epochs)
        world = self._with_reports(world, found)
        self._check_client(world, serving, found, world.in_force)
        if world.decided is not world.in_force:
            # After `max_decision_age`, only those that know a decision make current statements.
            serving = [each for each in serving if world.decided in self._entered(each.log[: each.decided])]
            self._check_client(world, serving, self._client.conclusions(serving, epochs), world.decided)
        self._check_service(world)
        return world

    def _check_ledger(self, world: World, entered: Sequence[Epoch]) -> None:
        for epoch in entered:
            _require(not epoch.older, f"the ledger takes {epoch}")
        for before, epoch in pairwise(entered):
            _require(epoch.parent is before, f"{epoch} replaces {before}")
        for old in self._kept(world) if entered else ():
            if not entered[0].follows(old) and not self._is_replaced(world, old):
                before = world.log[: world.log.index((entered[0].envelope,))]
                is_imported = "/" in self._marks(before, old.number)[1]
                self._excuse(GOES_BACK, not is_imported, f"{entered[0]} goes back before {old}")
        for disk in world.disks:
            read = self._entered(disk.log)
            for epoch in disk.epochs:
                _require(epoch.older or epoch in self._entered(disk.log[: disk.decided]), f"{epoch} is used undecided")
                _require(not disk.serves(epoch) or not read or epoch.number >= read[-1].number, f"{epoch} stays active")
        imports = {self._marks(world.log[: size + 1], 1)[:2] for size in range(len(world.log))}
        _require(sum(is_imported for is_imported, _ in imports) <= 1, "what was imported has changed")

    def _with_reports(self, world: World, found: Conclusions) -> World:
        for epoch, outcome in sorted(found.done, key=lambda each: each[0].number):
            knowing = [epoch in self._entered(each.log[: each.decided]) for each in world.disks]
            _require(
                (all if outcome is ChangeOutcome.IN_FORCE else any)(knowing), f"a command reports {epoch} as {outcome}"
            )
            if world.decided is None or epoch.follows(world.decided):
                world = world._replace(decided=epoch)
            if outcome is ChangeOutcome.IN_FORCE and (world.in_force is None or epoch.follows(world.in_force)):
                world = world._replace(in_force=epoch)
        return world

    def _check_client(self, world: World, serving: list[Disk], found: Conclusions, reported: Epoch | None) -> None:
        held = world.held if world.listed is not None else with_seeds(world.disks)
        facts = world._replace(members=(), in_force=None, decided=None, held=held)
        entered = self._entered(world.log)
        # What a rotation has passed by is under the limit GOES_BACK.
        kept = frozenset(each for each in self._kept(world) if not entered or entered[0].follows(each))
        decided = frozenset(epoch for each in world.disks for epoch in self._entered(each.log[: each.decided]))
        erased = frozenset(number for each in world.disks for number in self._erased(each.log[: each.decided]))
        self._judge(facts, tuple(serving), found, reported, kept, decided, erased)

    def _judge(self, world, serving, found: Conclusions, reported, kept, decided, erased) -> None:
        older = [each for each in world.made if each.older]
        for shown in found.newest:
            if shown.state != "active":
                continue
            epoch, takes = shown.epoch, f"a client takes {shown.epoch} for new work"
            _require(epoch in decided or epoch in (world.listed or ()), f"{takes}, which no custodian confirmed")
            _require(reported is None or epoch.follows(reported), f"{takes}, although {reported} was reported")
            for old in older if epoch.older else ():
                if old.number > epoch.number:
                    self._excuse(LOST, old not in world.listed, f"{takes}, although {old} was made")
        lists = (*found.key_lists, *found.epoch_lists)
        for shown in {*found.newest, *found.single, *(each for listed in lists for each in listed)}:
            self._judge_shown(serving, shown, decided)
            if shown.state == "destroyed" and shown.epoch.number not in erased:
                self._judge_destroyed(world, serving, shown.epoch)
        for shown in found.newest:
            _require(reported is None or shown.epoch.follows(reported), f"{shown} is the newest after {reported}")
            imported = {self._marks(each.log, 1)[1].partition("/")[2] for each in serving}
            for each in (self.cluster.by_digest[digest] for digest in imported if digest and len(imported) == 1):
                _require(not shown.epoch.older or shown.epoch is each, f"{shown} is the newest, but {each} is imported")
        known = {*kept, *(each for each in decided if reported and reported.follows(each))}
        alive = [each for each in known if each.number not in world.ordered]
        newest = max(known, key=lambda each: each.number, default=None)
        for listed in found.key_lists if newest in alive else ():
            if not any(each.state in ("active", "unconfirmed") or each.epoch.follows(newest) for each in listed):
                problem = f"a list of keys has {list(listed)} in place of {newest}"
                # A certificate that no honest custodian has is as good as an invented one.
                retired = (each.epoch for each in listed if each.state == "retired")
                is_invented = any(each.older and each not in kept for each in retired)
                self._excuse(NOT_IMPORTED, is_invented or self._is_unknown(serving, newest), problem)
        for listed, epoch in ((listed, epoch) for listed in found.epoch_lists for epoch in alive):
            if all(each.epoch is not epoch for each in listed):
                problem = f"a list of epochs has {list(listed)}, and lacks {epoch}"
                self._excuse(NOT_IMPORTED, self._is_unknown(serving, epoch), problem)

    def _judge_destroyed(self, world: World, serving, epoch: Epoch) -> None:
        """No honest custodian knows a decided erasure. So all of them must have erased it before the upgrade."""
        problem = f"a client shows {epoch} as destroyed"
        _require(epoch.older and epoch.number in world.ordered, problem)
        if epoch in world.held:
            erasers = (each for each in serving if each.epochs.get(epoch) == DESTROYED)
            is_unmarked = any(not self._marks(each.log, epoch.number)[2] for each in erasers)
            self._excuse(NOT_IMPORTED, is_unmarked, f"{problem}, although an honest custodian has its seeds")

    def _judge_shown(self, serving, shown: Shown, decided) -> None:
        epoch = shown.epoch
        if epoch.invented or not (epoch.older or epoch in decided):
            is_harmless = epoch.older and shown.state != "active"
            excused = is_harmless and any(self._cannot_object(each, epoch.number) for each in serving)
            self._excuse(NOT_IMPORTED, excused, f"a client shows {shown}")

    def _is_unknown(self, serving, epoch: Epoch) -> bool:
        """Whether an honest custodian neither uses the epoch nor has read that it was imported."""
        lacking = (each for each in serving if not each.has_seeds(epoch) or each.withholds)
        return epoch.older and any(entry(epoch) not in self._marks(each.log, epoch.number)[2] for each in lacking)

    def _cannot_object(self, disk: Disk, number: int) -> bool:
        """Whether, by all that this custodian knows, there can be an older epoch with this number that it lacks."""
        is_imported, highest, mark = self._marks(disk.log, number)
        own, entered = [each.number for each in disk.epochs], self._entered(disk.log)
        if mark or number in own or (is_imported and number > int(highest.partition("/")[0] or 0)):
            return False
        return number < entered[0].number if entered else number < max(own, default=number + 1)

    # -- back to service -----------------------------------------------------------------------------------------------

    def _check_service(self, world: World) -> None:
        disks = {index: self._read_all(world, each) for index, each in enumerate(world.disks)}
        members = tuple(each._replace(backup=self.custodians.empty, first=disks[0]) for each in world.members)
        plain = world._replace(members=members, in_force=None, decided=None).with_disks(disks)
        if any(each.epochs for each in disks.values()) and not self._returns(plain):
            newest = {max(each.epochs, key=lambda epoch: epoch.number) for each in disks.values() if each.epochs}
            is_split = len(newest) > 1 and all(each.older for each in newest)
            is_imported, highest, _ = self._marks(world.log, 1)
            self._excuse(SPLIT, is_split and is_imported and "/" not in highest, "the key does not return to service")

    def _returns(self, world: World) -> bool:
        """All custodians follow the protocol again. Operators repair, and rotate with ``--fresh`` if they must."""
        everyone = range(len(world.members))
        told = tuple(sorted({each for disk in world.disks for each in self.custodians.entries(disk) or ()}))
        world = self._caught_up(self._moves.imported(world, world.disks, told) or world)
        for epoch in sorted(world.made, key=lambda each: -each.number):
            after = world.with_disks({i: self._moves.repaired(world, d, epoch) or d for i, d in enumerate(world.disks)})
            if self._serves(after, epoch):
                return True
            fresh = self.cluster.epoch(world.highest + 1, epoch, CeremonyKind.GENERATE, False, 0)
            signed = self._moves.signed(after, fresh, everyone)
            entered = signed and self._moves.entered(signed, fresh)
            if entered and self._serves(self._caught_up(entered), fresh):
                return True
        return False

    def _serves(self, world: World, epoch: Epoch) -> bool:
        return all(each.serves(epoch) for each in world.disks) and self._client.takes(world.disks, epoch)

    def _caught_up(self, world: World) -> World:
        return world.with_disks({index: self._read_all(world, each) for index, each in enumerate(world.disks)})

    def _read_all(self, world: World, disk: Disk) -> Disk:
        return self.custodians.read(disk, world.log, len(world.log))

    # -- facts ---------------------------------------------------------------------------------------------------------

    def _entered(self, log: Log) -> list[Epoch]:
        return [epoch for each in log if (epoch := self.cluster.by_envelope.get(each[0]))]

    def _erased(self, log: Log) -> list[int]:
        """The numbers of the epochs with an erasure in this log."""
        changes = (peek_bulletin(each[0]) for each in log[1:] if each[0] not in self.cluster.by_envelope)
        return [Erasure.read(each).epoch for each in changes if each.kind == ERASURE]

    def _marks(self, log: Log, number: int) -> tuple[bool, str, str]:
        """Whether the import is in this log, and what it says of the key and of this epoch."""
        tags = IMPORTED.tag, old_key(KEY).tag, old_epoch(f"{KEY}/{number}").tag
        said = self.custodians.state(self._moves.reader(log), Question("0" * 32, tuple(sorted(tags))))
        imported, highest, mark = map(said.topic, tags)
        return bool(imported.newest), highest.newest_means, mark.newest_means

    def _kept(self, world: World) -> set[Epoch]:
        """The older epochs that count: those of honest custodians, at the import or until then."""
        if world.listed is not None:
            return set(world.listed)
        return {epoch for each in world.disks for epoch in each.epochs if epoch.older}

    def _is_replaced(self, world: World, old: Epoch) -> bool:
        """Before the upgrade, a rotation could go back. The highest number then counts."""
        return any(each.number >= old.number and each is not old for each in self._kept(world))

    def _excuse(self, limit: str, applies: bool, problem: str) -> None:
        _require(applies, problem)
        _require(limit in self._limits, f"{problem} ({limit})")
        self.excused[limit] += 1


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise Broken(problem)
