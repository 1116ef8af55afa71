"""Every order of events around the migration of a cluster whose operators have revoked the owner alice before it.

``OlderList``, ``Bulletins``, ``RestoreState``, the comparison of testimonies and the ledger's rule for the operators'
changes are the real code. Disks, signatures and the count of offers are stand-ins. A backup can have any list that
ever existed, or none. Corrupt custodians confirm every backup, and say that the ledger has all revocations.

Before the migration, a model of the older release writes the disks. It keeps the list with the highest version.
"""

from __future__ import annotations

from collections import deque
from contextlib import nullcontext, suppress
from functools import cache
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from keyquorum_core.backup import recovery_statement_checks
from keyquorum_core.changes import rules
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import UPGRADED, Topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.migration.revocation_lists import OPERATORS_COVERED
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.revocations import REVOCATIONS, Revocations
from keyquorum_custodian.decide.documents import DocumentSource
from keyquorum_custodian.keystore.restore_state import RestoreRecord, RestoreState
from keyquorum_custodian.migration.older_list import OlderList
from keyquorum_custodian.trust import bulletins

ALICE, OTHER, CLUSTER_ID, NOW = "a" * 64, "b" * 64, "c" * 64, 1_800_000_000
TOPIC, OLGA = Topic(REVOCATIONS.name), Identity.generate()
read = cache(peek_bulletin)


class _Mark(RestoreRecord):
    """There are only three, and the search hashes them very often."""

    __hash__ = object.__hash__


WAITING = _Mark("", "", "", NOW)
PROVED = _Mark("", "", "", NOW, NOW)
UNHEARD = _Mark("", "", "", NOW, NOW, without=("another",))


def stand_in(monkeypatch):
    for module in (bulletins, rules):
        monkeypatch.setattr(module, "verify_bulletin", lambda envelope, *_, **__: read(envelope))
    monkeypatch.setattr(bulletins, "replace_file", lambda *_: None)
    monkeypatch.setattr(rules, "roster_in_force", lambda state: state.roster)
    for each in (_run, enters):
        each.cache_clear()


@cache
def signed(version, owners, *, upgraded=True, after=b""):
    entries = [{"target": "owner", "subject": each, "reason": "test", "at": 1} for each in owners]
    about = {"cluster_id": CLUSTER_ID, "replaces": (after and read(after).digest) or ""} if upgraded else {}
    body = {"revoked": entries, "lifted": []}
    return sign_bulletin(Bulletin("demo", REVOCATIONS.name, version, NOW, NOW + 9, body, **about), [OLGA])


@cache
def has_alice(document):
    return bool(document) and ("owner", ALICE) in Revocations.read(read(document)).revoked


class Ledger:
    """The ledger after the upgrade, with the operators' newest list. All of it is decided."""

    time = NOW
    roster = SimpleNamespace(cluster="demo", operator_identities=dict, operator_threshold=1)

    cluster_id = CLUSTER_ID

    def __init__(self, newest, marked):
        topics = {UPGRADED: True, OPERATORS_COVERED: marked}
        self._topics = {topic: InForce("", "", 0, bytes) for topic, is_set in topics.items() if is_set}
        if newest:
            self._topics[TOPIC] = InForce(read(newest).digest, "", 0, lambda: newest)

    def newest(self, topic):
        return self._topics.get(topic)

    committed = has = newest


@cache
def enters(newest, change):
    try:
        rules.judge(rules.ledger_entry_of(change, NOW), change, Ledger(newest, False))
    except KeyquorumError:
        return False
    return True


class Custodian(NamedTuple):
    """An honest one. ``memory`` is what its process knows besides the disk. The last three fields are derived."""

    served_before: bool
    document: bytes = b""
    mark: RestoreRecord | None = None
    meta: frozenset = frozenset()
    memory: tuple = ()
    covered: bool = False
    serves: bool = False
    serves_alice: bool = False


class Disk:
    transaction = nullcontext

    def __init__(self, custodian):
        self.meta, self.document = dict(custodian.meta), custodian.document
        self.put_meta = self.meta.__setitem__

    def select(self, _, name):
        return [(self.meta[name],)] if name in self.meta else []

    def bulletin(self, _):
        return (read(self.document).version, read(self.document).digest, self.document) if self.document else None

    def save_bulletin(self, _kind, _version, _digest, envelope, _now):
        self.document = envelope


def _run_older_release(custodian, given):
    document = max(custodian.document, given, key=lambda each: read(each).version if each else 0)
    return custodian._replace(document=document)


@cache
def _run(custodian, newest, marked, given, source):
    disk, ledger = Disk(custodian), Ledger(newest, marked)
    restore = RestoreState(disk)
    restore.mark = custodian.mark
    trust = {"cluster": "demo", "operators": {}, "threshold": 1, "cluster_id": CLUSTER_ID, "own_signers": {}}
    trust["in_ledger"] = lambda _: read(newest).digest if newest else ""
    held = bulletins.Bulletins(
        Path(__file__).with_name("none"), [REVOCATIONS], keystore=disk, clock=lambda: NOW, **trust
    )
    older = OlderList(ledger, held, disk, restore, served_before=custodian.served_before)
    vars(older).update(custodian.memory)
    for document, by in ((given, source), (newest, DocumentSource.LEDGER)):
        _ = older.covered  # the coordinator can ask for offers at any time
        with suppress(KeyquorumError):
            held.accept(document, by)
    try:
        restore.require_proved()
        older.require_known()
    except KeyquorumError:
        serves = False
    else:
        serves = True
    covered, serves_alice = older.covered, serves and not has_alice(disk.document) and not has_alice(newest)
    memory = tuple(each for each in vars(older).items() if isinstance(each[1], bool))
    stored = disk.document, custodian.mark, frozenset(disk.meta.items())
    return Custodian(custodian.served_before, *stored, memory, covered, serves, serves_alice)


class Member(NamedTuple):
    """``missed``: it served without alice's revocation before the upgrade, and could not know. ``said``: the ledger has
    its word that it covers all revocations."""

    custodian: Custodian
    missed: bool = False
    said: bool = False


class World(NamedTuple):
    """``older`` and ``changes`` are the operators' lists before and after the upgrade. ``misled``: custodians that had
    missed the revocation, and corrupt ones, were a quorum for the mark."""

    members: tuple[Member, ...]
    losses: int
    older: tuple[bytes, ...] = ()
    upgraded: bool = False
    changes: tuple[bytes, ...] = ()
    marked: bool = False
    misled: bool = False

    @property
    def newest(self):
        return self.changes[-1] if self.changes else b""

    @property
    def present(self):
        """The owners that are revoked."""
        return (OTHER, ALICE)[: len(self.older)]

    def run(self, custodian, given=b"", source=DocumentSource.PIN):
        if not self.upgraded:
            return _run_older_release(custodian, given)
        return _run(custodian, self.newest, self.marked, given, source)

    def with_member(self, at, member):
        return World((*self.members[:at], member, *self.members[at + 1 :]), *self[1:])

    def with_custodian(self, at, custodian, *given):
        return self.with_member(at, Member(self.run(custodian, *given), *self.members[at][1:]))

    def for_all(self, step):
        return World(tuple(Member(step(member.custodian), *member[1:]) for member in self.members), *self[1:])

    def enter(self, version, owners):
        change = signed(version, owners, after=self.newest)
        world = self._replace(changes=(*self.changes, change)) if enters(self.newest, change) else self
        return world.for_all(world.run)

    def install(self, at):
        """Its admin installs the complete list, with a version above all others."""
        return self.with_custodian(at, self.members[at].custodian, signed(9, self.present))


@cache
def objects(theirs, mine):
    named = [{REVOCATIONS.name: (read(each).version, read(each).digest)} if each else {} for each in (theirs, mine)]
    try:
        recovery_statement_checks._check_documents("peer", *(SimpleNamespace(documents=each) for each in named))
    except KeyquorumError:
        return True
    return False


class Search:
    """``honest`` and ``corrupt`` custodians, of which ``needed`` are a quorum. ``losses`` are new or restored."""

    def __init__(self, honest, corrupt, needed, losses):
        self.corrupt, self.needed = corrupt, needed
        world = World((Member(Custodian(served_before=True)),) * honest, losses)
        self._start = world.for_all(world.run)

    def worlds(self):
        """Each world that can be reached, with a shortest order of events. Custodians are interchangeable."""
        seen, queue = {self._start}, deque([(self._start, ())])
        while queue:
            world, story = queue.popleft()
            yield world, story
            for event, after in self._steps(world):
                if after != world and (key := (*sorted(after.members, key=hash), *after[1:])) not in seen:
                    seen.add(key)
                    queue.append((after, (*story, event)))

    def _steps(self, world):
        if not world.upgraded:
            upgraded = world._replace(upgraded=True)
            yield "upgrade", upgraded.for_all(upgraded.run)
            if len(world.older) < 2:
                yield f"revoke {('another', 'alice')[len(world.older)]}", self._revoke(world)
        elif world.older and len(world.changes) < 2:
            for version in {len(world.older), 3 + len(world.changes)}:
                yield f"sign version {version} from the present list", world.enter(version, world.present)
                yield f"sign version {version} from an outdated list", world.enter(version, world.present[:-1])
        for at in range(len(world.members)):
            for event, after in self._steps_of(world, at):
                yield f"{at}: {event}", after

    def _revoke(self, world):
        """It reaches every custodian that is active."""
        document = signed(len(world.older) + 1, (OTHER, ALICE)[: len(world.older) + 1], upgraded=False)
        world = world._replace(older=(*world.older, document))
        return world.for_all(lambda each: each if each.mark is WAITING else world.run(each, document))

    def _steps_of(self, world, at):
        member = world.members[at]
        custodian = member.custodian
        yield "restart", world.with_custodian(at, custodian._replace(memory=()))
        if world.losses:
            lost, blank = world._replace(losses=world.losses - 1), Custodian(served_before=not world.upgraded)
            yield (
                "new",
                lost.with_member(at, Member(world.run(blank), missed=not world.upgraded and ALICE in world.present)),
            )
            for backup in (b"", *world.older, *world.changes):
                restored = world.run(blank._replace(document=backup, mark=WAITING))
                yield (
                    f"restore with version {(backup and read(backup).version) or 0}",
                    lost.with_member(at, Member(restored)),
                )
        if custodian.mark in (WAITING, UNHEARD):
            others = [each for each in range(len(world.members)) if each != at]
            for heard in (each for count in range(len(others) + 1) for each in combinations(others, count)):
                yield f"hear {heard}", self.testify(world, at, heard)
        if not world.upgraded:
            for document in world.older:
                yield "the coordinator brings a list", world.with_custodian(at, custodian, document)
        elif not custodian.serves:
            yield "install", world.install(at)
        if world.upgraded and custodian.covered and not member.said:
            yield "offer", self.offer(world, at)

    def testify(self, world, at, heard):
        """If some honest custodians are not ``heard``, the admin goes on without them."""
        custodian, peers = world.members[at].custodian, [world.members[each].custodian for each in heard]
        for peer in peers:
            if peer.document in (*world.older, *world.changes):  # it takes no change that the ledger lacks
                custodian = world.run(custodian, peer.document, DocumentSource.LEDGER)
        if any(objects(peer.document, custodian.document) for peer in peers):
            return world.with_custodian(at, custodian)
        is_proved = len([each for each in peers if each.mark in (None, PROVED)]) == len(world.members) - 1
        # No honest custodian that remains has the revocation.
        is_lost = ALICE in world.present and not any(has_alice(each.document) for each in peers)
        member = world.members[at]._replace(missed=is_proved and is_lost and not world.upgraded)
        world = world.with_member(at, member)
        return world.with_custodian(at, custodian._replace(mark=PROVED if is_proved else UNHEARD))

    def offer(self, world, at):
        world = world.with_member(at, world.members[at]._replace(said=True))
        said = [each for each in world.members if each.said]
        if world.marked or len(said) + self.corrupt < self.needed:
            return world
        world = world._replace(marked=True, misled=all(each.missed for each in said))
        return world.for_all(world.run)

    def healed(self, world):
        """An honest coordinator has entered a complete list, and has brought testimonies and offers."""
        world = world.enter(8, world.present)
        for at, member in enumerate(world.members):
            if member.custodian.mark is WAITING:
                world = self.testify(world, at, [each for each in range(len(world.members)) if each != at])
        for at in range(len(world.members)):
            world = self.offer(world, at) if world.members[at].custodian.covered else world
        return world


def broken(world):
    """Whether an honest custodian releases to alice, outside docs/guides/operator/upgrade-limits.md."""
    if ALICE not in world.present or world.misled:
        return False
    return any(member.custodian.serves_alice and not member.missed for member in world.members)
