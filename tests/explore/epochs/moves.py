"""The states of a cluster with one key, and the moves between them.

A story is a row of steps, such as ``create rotate upgrade import``. Each step stands for all its variants. Between
steps, the coordinator makes any number of free moves: it activates, enters, shows and lets decide what it likes.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import combinations, product
from typing import NamedTuple

from keyquorum_core.ceremony.checks import check_present, check_signers
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.migration import epoch_lists
from keyquorum_core.migration.epoch_lists import HELD
from tests.explore.epochs.cluster import KEY, Cluster, Epoch
from tests.explore.epochs.custodian import Custodians, Disk, Log

STEPS = ("rotate", "rotate-0.1", "fresh", "destroy", "repair", "upgrade", "import", "backup", "reset", "restore", "new")
"""All steps but ``create``."""


class Member(NamedTuple):
    """An honest custodian. ``first`` is its disk when it read the upgrade: a list from then can enter later."""

    disk: Disk
    backup: Disk
    first: Disk


class World(NamedTuple):
    members: tuple[Member, ...]
    """Sorted, because their names do not matter."""
    log: Log = ()
    made: tuple[Epoch, ...] = ()
    """The complete certificates of real ceremonies."""
    ordered: frozenset[int] = frozenset()
    """The numbers of the epochs whose erasure all custodians have agreed to."""
    listed: frozenset[Epoch] | None = None
    """The epochs in the honest lists of the import."""
    held: frozenset[Epoch] = frozenset()
    """Those of them whose seeds an honest custodian had."""
    in_force: Epoch | None = None
    """The last epoch that a command can have reported as in force. ``decided`` is the same for that outcome."""
    decided: Epoch | None = None
    is_misled: bool = False
    """Whether an honest custodian has signed a plan that follows an earlier epoch than it has."""

    @property
    def disks(self) -> list[Disk]:
        return [each.disk for each in self.members]

    @property
    def highest(self) -> int:
        return max((each.number for each in self.made), default=0)

    def with_disks(self, disks: dict[int, Disk]) -> World:
        members = list(self.members)
        for index, disk in disks.items():
            upgrades = disk.log and not members[index].first.log and self.listed is None
            members[index] = members[index]._replace(disk=disk, first=disk if upgrades else members[index].first)
        return self._replace(members=tuple(sorted(members)))


Move = tuple[str, World]


class Moves:
    def __init__(self, cluster: Cluster, custodians: Custodians) -> None:
        self._cluster, self._custodians = cluster, custodians
        self._imports_by_marks: dict[frozenset, tuple[bytes, ...]] = {}
        self._lists = cache(self._lists)
        self.start = World((Member(*[custodians.empty] * 3),) * len(cluster.honest))

    def free(self, world: World) -> Iterator[Move]:
        custodians = self._custodians
        for index, disk in enumerate(world.disks):
            read = len(disk.log)
            if read < len(world.log):
                # It does not matter when a roster or an import is decided.
                at_once = disk.decided == read and (read == 0 or len(world.log[read]) > 1)
                after = custodians.read(disk, world.log[: read + 1], disk.decided + at_once)
                yield "read", world.with_disks({index: after})
            if disk.decided < read:
                yield "decide", world.with_disks({index: custodians.read(disk, disk.log, disk.decided + 1)})
            for epoch in sorted(disk.signed, key=lambda each: each.number):
                if after := custodians.activate(disk, epoch):
                    yield "activate", world.with_disks({index: after})
        for epoch in (*world.made, self._cluster.invented(world.highest + 1)):
            if entered := self.entered(world, epoch):
                yield f"enter {epoch}", entered

    def entered(self, world: World, epoch: Epoch) -> World | None:
        """With the certificate in the ledger, unless it would be void."""
        if not world.log or (epoch.envelope,) in world.log:
            return None
        log = (*world.log, (epoch.envelope,))
        said = self._custodians.state(self.reader(log), Question("0" * 32, changes=(epoch.digest,)))
        return world._replace(log=log) if said.applied else None

    def reader(self, log: Log) -> Disk:
        """A new custodian that has read all of this."""
        return self._custodians.read(self._custodians.empty, log, len(log))

    def step(self, world: World, name: str) -> Iterator[Move]:
        match name:
            case "create":
                # All begin with the key. A ceremony that ends at only some is the step `create-some`.
                for label, after in self.step(world, "create-some"):
                    active = (self._custodians.activate(each, after.made[-1]) or each for each in after.disks)
                    yield label, self.backed_up(after.with_disks(dict(enumerate(active))))
            case "create-some":
                yield from self._ceremonies(world, [None], CeremonyKind.GENERATE, check_present)
            case "rotate":
                yield from self._ceremonies(world, world.made, CeremonyKind.ROTATE, check_present)
            case "rotate-0.1" if not world.log:
                yield from self._ceremonies(world, world.made, CeremonyKind.ROTATE, check_signers)
            case "fresh":
                yield from self._ceremonies(world, [None, *world.made], CeremonyKind.GENERATE, check_present)
            case "destroy":
                yield from self._erasures(world)
            case "repair":
                for (index, disk), epoch in product(enumerate(world.disks), world.made):
                    if after := self.repaired(world, disk, epoch):
                        yield f"repair {epoch}", world.with_disks({index: after})
            case "upgrade" if not world.log:
                yield name, world._replace(log=(self._cluster.upgrade,))
            case "import":
                yield from self._imports(world)
            case "backup":
                yield name, self.backed_up(world)
            case "reset" | "restore" | "new":
                yield from self._losses(world, name)

    def backed_up(self, world: World) -> World:
        return world._replace(members=tuple(sorted(each._replace(backup=each.disk) for each in world.members)))

    def repaired(self, world: World, disk: Disk, epoch: Epoch) -> Disk | None:
        """An honest custodian must give seeds too."""
        has_giver = any(each.has_seeds(epoch) and not (each.withholds and epoch.older) for each in world.disks)
        return self._custodians.repair(disk, epoch) if has_giver else None

    def _ceremonies(self, world: World, parents, kind: CeremonyKind, enough) -> Iterator[Move]:
        """An operator signs a plan for whatever the coordinator calls the newest epoch."""
        for parent, older in product(parents, {not each.log for each in world.disks}):
            for number in {parent.number + 1 if parent else 1, world.highest + 1}:
                twins = sum(each.number == number for each in world.made)
                epoch = self._cluster.epoch(number, parent, kind, older, twins)
                for signers in range(1, len(world.members) + 1):
                    for some in combinations(range(len(world.members)), signers):
                        if after := self.signed(world, epoch, some, enough):
                            yield f"{kind} {epoch}", after

    def signed(self, world: World, epoch: Epoch, some, enough=check_present) -> World | None:
        try:
            enough(epoch.plan, [*self._cluster.honest[: len(some)], *self._cluster.corrupt])
        except KeyquorumError:
            return None
        disks = {index: self._custodians.sign(world.members[index].disk, epoch) for index in some}
        if not all(disks.values()):
            return None
        had = max((each.number for disk in disks.values() for each in disk.epochs), default=0)
        is_misled = had > (epoch.parent.number if epoch.parent else 0)
        return world.with_disks(disks)._replace(made=(*world.made, epoch), is_misled=is_misled)

    def _erasures(self, world: World) -> Iterator[Move]:
        for epoch in world.made:
            consents = {self._custodians.consent(each, epoch) for each in world.disks}
            is_real = any(epoch in each.epochs for each in world.disks)
            if len(consents) > 1 or None in consents or epoch.number in world.ordered or not is_real:
                continue
            after = world._replace(ordered=world.ordered | {epoch.number})
            if erasure := consents.pop():
                yield f"destroy {epoch}", after._replace(log=(*world.log, (erasure,)))
                continue
            for erasing in product((False, True), repeat=len(world.members)):
                disks = {i: self._custodians.erase(each, epoch) for i, each in enumerate(world.disks) if erasing[i]}
                yield f"destroy {epoch}", after.with_disks(disks)

    def _imports(self, world: World) -> Iterator[Move]:
        """The corrupt custodians leave out any epoch, deny its seeds or claim them, and can add a later one."""
        later = self._cluster.invented(world.highest + 1)
        choices = [((), (entry(each),), (entry(each) + HELD,)) for each in world.made if each.older]
        for chosen in product(*choices, ((), (entry(later) + HELD,))):
            lie = tuple(sorted(each for some in chosen for each in some))
            label = f"import, the corrupt list {[each[: len(KEY) + 2] + each[len(KEY) + 67 :] for each in lie]}"
            for disks in (world.disks, [each.first for each in world.members]):
                if after := self.imported(world, disks, lie):
                    yield label, after
        if world.listed is not None:
            # The corrupt ones send other lists afterwards.
            again = self._cluster.lists((), tuple(sorted([*map(entry, world.made), entry(later)])))
            log = (*world.log, again)
            yield "import again", world._replace(log=log) if again not in world.log else world
        elif world.log:
            # The coordinator keeps back the list of an honest custodian.
            for some in combinations(world.disks, len(world.members) - 1):
                lists = [self._custodians.entries(each) for each in some]
                if None not in lists:
                    log = (*world.log, self._cluster.lists(lists, lists[0]))
                    if self._custodians.entries(self.reader(log)) is None:
                        yield "import without one list", world._replace(log=log, **_in_lists(world.disks))

    def imported(self, world: World, disks: list[Disk], lie: tuple[str, ...]) -> World | None:
        lists = [self._custodians.entries(each) for each in disks]
        if world.listed is not None or None in lists:
            return None
        members = tuple(sorted(each._replace(first=self._custodians.empty) for each in world.members))
        log = (*world.log, self._lists(tuple(sorted(lists)), lie))
        return world._replace(members=members, log=log, **_in_lists(disks))

    def _lists(self, honest: tuple[tuple[str, ...], ...], lie: tuple[str, ...]) -> tuple[bytes, ...]:
        """Of all imports that set the same marks, only the first is searched."""
        cluster = self._cluster
        lists = dict(zip(cluster.honest, honest, strict=True)) | dict.fromkeys(cluster.corrupt, lie)
        marks = frozenset(epoch_lists._imported(lists, cluster.quorum).items())
        if marks not in self._imports_by_marks:
            self._imports_by_marks[marks] = cluster.lists(honest, lie)
        return self._imports_by_marks[marks]

    def _losses(self, world: World, name: str) -> Iterator[Move]:
        """A disk that was reset counts as corrupt until it has read what was decided (docs/spec/backup.md). New
        and restored custodians have new keys, so they state nothing until they have read the roster with them."""
        custodians, decided = self._custodians, max(each.decided for each in world.disks)
        for index, member in enumerate(world.members):
            if name == "reset":
                read = max(decided, len(member.backup.log))
                disks = [custodians.read(member.backup, world.log[:read], max(decided, member.backup.decided))]
            else:
                kept = [custodians.empty] if name == "new" else [member.backup, custodians.withhold(member.backup)]
                disks = [custodians.read(each, world.log, len(world.log)) for each in kept]
            for disk in disks:
                members = list(world.members)
                members[index] = member._replace(disk=disk)
                if name != "reset":  # its predecessor's list is for another roster
                    members[index] = Member(disk, disk, disk if world.listed is None else custodians.empty)
                yield name, world._replace(members=tuple(sorted(members)))


def entry(epoch: Epoch) -> str:
    return f"{KEY}/{epoch.number}/{epoch.digest}"


def _in_lists(disks: list[Disk]) -> dict[str, frozenset[Epoch]]:
    listed = frozenset(epoch for each in disks for epoch in each.epochs if epoch.older)
    return {"listed": listed, "held": with_seeds(disks)}


def with_seeds(disks: list[Disk]) -> frozenset[Epoch]:
    """The older epochs whose seeds are on any of these disks."""
    return frozenset(epoch for each in disks for epoch in each.epochs if epoch.older and each.has_seeds(epoch))
