"""All short stories about one data set's name, in which the coordinator withholds changes and sends any header.

A story knows only what commands have reported. Of the stories that reach the same state, only the first goes on.
"""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import count

from keyquorum.data.name_resolution import require_meant
from keyquorum_core.changes.owners import DataSetValue, data_set_topic, ended, open_owners, removal_id, replaced
from keyquorum_core.errors import KeyquorumError
from tests.explore.owners.cluster import NAME, OWN_NAMES, Client, Cluster, public
from tests.explore.owners.search import header_of

# Each step has a giver and an heir. Without a giver, the hospital joins again with another key.
SUCCESSIONS = {
    "a new key": [("giver", "second")],
    "another owner": [("giver", "bob")],
    "two heirs": [("giver", "bob"), ("bob", "carol")],
    "a recovery": [("", "second"), ("giver", "second"), ("second", "bob")],
    "a late recovery": [("", "second"), ("second", "bob"), ("giver", "bob")],
}
_DATA = [("giver", 1), ("giver", 2), ("second", 1), ("bob", 1), ("carol", 1)]


class Story:
    def __init__(self, succession) -> None:
        self.cluster, self.ahead = Cluster(upgraded=False), list(succession)
        self.controller, self.retired = "giver", set()
        self.may, self.must = set(), set()
        """The data sets that the name may mean, and the one that it must mean."""

    def own(self) -> list:
        return [each for each in _DATA if each[0] in (self.controller, *self.retired)]

    def moves(self) -> list[tuple]:
        found = [("succeed",)] * bool(self.ahead) + [("deliver",)] * bool(self.cluster.withheld)
        parts = [None] if self.cluster.withheld else [None, *range(1 + len(self.retired))]
        found += [(move, each, part) for move in ("push", "remove") for each in self.own() for part in parts]
        found += [("remove_digest", each) for each in _DATA if each in self.own() or each in self.may]
        return found + [("use_as_own",)] * (OWN_NAMES[self.controller] != NAME)

    async def succeed(self) -> None:
        giver, self.controller = self.ahead.pop(0)
        if giver:
            self.cluster.transfer(giver, self.controller, by_operators=True)
            self.retired.add(giver)
        self.must = set()  # a stated limit: the name can be disputed

    async def deliver(self) -> None:
        self.cluster.add(self.cluster.withheld.pop())

    async def use_as_own(self) -> None:
        """The heir pushes or removes a data set of this name as itself, unless the hospital's is in the way."""
        who, before = self.controller, self.value(self.controller)
        if before is None or before.owner == who or not before.digest:
            digest = "" if before and before.digest else "b" * 64
            value = DataSetValue(owner=who, identity=public(who), name="cohort", digest=digest)
            assert self.cluster.sign(who, value, self.cluster.now)

    async def succeeds(self, method: str, data, withheld_part=None, **how) -> bool:
        parts = count()
        self.cluster.withholds = lambda: next(parts) == withheld_part
        with suppress(KeyquorumError):
            await getattr(Client(self.cluster, self.controller).listing, method)(header_of(*data), **how)
            return True
        return False

    async def push(self, data, part) -> None:
        self.must = {data} if await self.succeeds("name", data, part) else set()
        self.may = self.must or self.may | {data}

    async def remove(self, data, part) -> None:
        self.must = set()
        if await self.succeeds("remove", data, part, by_name=True):
            self.may = set()

    async def remove_digest(self, data) -> None:
        method, how = ("remove", {"by_name": False}) if data in self.own() else ("remove_earlier", {})
        if await self.succeeds(method, data, **how):
            self.may, self.must = self.may - {data}, self.must - {data}

    async def meanings(self) -> set:
        found, session = set(), Client(self.cluster, self.controller)._session
        for each in self.own():
            with suppress(KeyquorumError):
                await require_meant(session, header_of(*each))
                found.add(each)
        return found

    def value(self, who: str, owner: str = NAME) -> DataSetValue | None:
        digest = self.cluster.newest(data_set_topic(public(who), owner, "cohort")).digest
        return DataSetValue.of(self.cluster.contents[digest]) if digest else None

    def state(self) -> tuple:
        newest = self.cluster.newest
        marks = [replaced(public(who), NAME, "cohort") for who in OWN_NAMES]
        marks += [ended(public(who), removal_id(header_of(*each).digest)) for who in OWN_NAMES for each in _DATA[:2]]
        withheld = map(open_owners, self.cluster.withheld)
        return (
            (len(self.ahead), frozenset(self.may), frozenset(self.must), *map(self.value, OWN_NAMES)),
            tuple(bool(newest(each).digest) for each in marks),
            tuple(value for change, value in withheld if change.replaces == newest(value.topic).digest),
        )


async def faults(succession: str, length: int, beginning: tuple = ()):
    """Yields each story that ends with a wrong meaning, the shortest first."""
    stories, seen = [beginning], set()
    for moves in stories:
        story = Story(SUCCESSIONS[succession])
        with closing(story.cluster.at.disk):
            for move, *given in moves:
                story.cluster.now += 1
                await getattr(story, move)(*given)
            if (state := story.state()) in seen:
                continue
            seen.add(state)
            if not story.must <= (meanings := await story.meanings()) <= story.may:
                yield f"after {moves}, the name means {meanings}"
            elif len(moves) < len(beginning) + length:
                stories += [(*moves, each) for each in story.moves()]
    print(f"{succession}: {len(stories)} stories, {len(seen)} states")
