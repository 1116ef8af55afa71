"""Everything that the real client can conclude from certain honest custodians, the corrupt ones and the coordinator.

The client's functions run once for each combination of choices. For each question, the coordinator chooses anew whose
answers it passes on. The corrupt custodians choose each member of their statement when the client reads it. The client
has no memory, like a new profile. Results are remembered by what the honest custodians say.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import combinations
from types import SimpleNamespace
from typing import NamedTuple

from keyquorum.admin.keys import methods as key_methods
from keyquorum.admin.keys import outcomes
from keyquorum.cluster import change_outcomes, held_epochs, keys
from keyquorum_core.changes import agreement
from keyquorum_core.changes.agreement import ChangeOutcome, LedgerStatements
from keyquorum_core.changes.epochs import ERASED
from keyquorum_core.changes.statement import LedgerStatement, Question, TopicState
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_custodian.offload import at_once
from keyquorum_protos.v1 import changes_pb2, coordinator_pb2
from tests.explore.epochs.cluster import KEY, NOW, Cluster, Epoch
from tests.explore.epochs.custodian import Custodians, Disk

_REAL = SimpleNamespace(**vars(keys))
_NOTHING = hashlib.sha256(b"").hexdigest()
CLAIMS = ("active", "destroyed")
"""What the coordinator says of an epoch. The client reads no other state."""


class Shown(NamedTuple):
    """An epoch, as the client returns it."""

    epoch: Epoch
    state: str

    def __repr__(self) -> str:
        return f"{self.epoch} as {self.state}"


class Conclusions(NamedTuple):
    newest: frozenset[Shown]
    """What it takes as the newest epoch, to encrypt to or to sign a plan for."""
    single: frozenset[Shown]
    """What it shows for one number."""
    key_lists: frozenset[tuple[Shown, ...]]
    epoch_lists: frozenset[tuple[Shown, ...]]
    done: frozenset[tuple[Epoch, ChangeOutcome]]
    """The epochs for which ``key create`` or ``key rotate`` succeeds, each with the outcome that it reports."""


@dataclass
class Memory:
    """What is known of the client, by what custodians say. It holds for any custodians."""

    numbers: dict[object, int] = field(default_factory=dict)
    verdicts: dict[object, tuple] = field(default_factory=dict)
    """What it makes of the statements for one question."""
    results: dict[object, object] = field(default_factory=dict)


class _Choices:
    """Runs a function again and again, until it has made every sequence of choices."""

    def __init__(self) -> None:
        self._runs: list[tuple[tuple[int, ...], list[int], list[tuple[int, ...]]]] = []

    def one_of(self, options: Sequence):
        given, taken, waiting = self._runs[-1]
        if not options:
            raise UnavailableError(Reason.NO_QUORUM, "the client refuses whatever it is told")
        if len(taken) >= len(given):
            waiting.extend((*taken, other) for other in range(1, len(options)))
        taken.append(given[len(taken)] if len(taken) < len(given) else 0)
        return options[taken[-1]]

    def results(self, run: Callable[[], Coroutine]) -> tuple:
        """All results except None and errors."""
        found, waiting = {}, [()]
        while waiting:
            self._runs.append((waiting.pop(), [], waiting))
            try:
                found[at_once(run())] = None
            except KeyquorumError:
                pass
            finally:
                self._runs.pop()
        return tuple(each for each in found if each is not None)


class _Lie:
    """The statement of the corrupt custodians. A value that no honest one has is like any other such value."""

    current, held_back, subject, owner, knows = True, (), "", "", ""
    time = decided_at = NOW
    max_decision_age = decided_time = 0

    def __init__(
        self, cluster: Cluster, question: Question, honest: Sequence[LedgerStatement], shown: Epoch, one_of
    ) -> None:
        self.leaving = 0
        self.cluster_id, self.roster, self.ledger_roster = cluster.after.cluster_id, *[cluster.after.digest] * 2
        self.nonce, self.asked, self.topics = question.nonce, question.changes, _tags(question.topics)
        self._question, self._honest, self._shown, self._one_of = question, honest, shown, one_of
        self._said: dict[str, object] = {}
        self.keys = self

    def _say(self, about: str, options):
        if about not in self._said:
            self._said[about] = self._one_of(list(dict.fromkeys(options)))
        return self._said[about]

    def topic(self, tag: str) -> TopicState:
        if tag not in self._said:
            true = [each.topic(tag) for each in self._honest]
            self._say(tag, [*true, *[each for each in _false_topics(tag, self._shown) if each not in true][:1]])
        return self._said[tag]

    def get(self, name: str) -> str | None:
        """As ``keys.get``."""
        return self._say(name, [None, "", f"{self._shown.number}/{self._shown.digest}"])

    @cached_property
    def decided(self) -> tuple[str, ...]:
        return self._one_of([(), self.asked])

    @property
    def applied(self) -> tuple[str, ...]:
        return self.asked

    @cached_property
    def holds(self) -> tuple[str, ...]:
        return self._one_of([(), self._question.keys])


@cache
def _tags(tags: tuple[str, ...]) -> tuple[TopicState, ...]:
    return tuple(map(TopicState, tags))


@cache
def _false_topics(tag: str, shown: Epoch) -> list[TopicState]:
    """What would suit the coordinator best, and nothing."""
    wished = {keys.key_topic(KEY).tag: f"1-{shown.number}", keys.old_key(KEY).tag: f"{shown.number}/{shown.digest}"}
    return [TopicState(tag, *[shown.digest, wished.get(tag, ERASED)] * 2), TopicState(tag)]


class _Now:
    """Stands in for ``asyncio``: everything runs when it is awaited."""

    @staticmethod
    async def to_thread(function, *arguments):
        return function(*arguments)

    @staticmethod
    async def gather(*_, **__) -> None:
        pass

    class create_task:
        def __init__(self, step: Coroutine) -> None:
            self._step, self.cancel = step, step.close

        def __await__(self):
            return self._step.__await__()


class Client:
    """Also stands in for the client's connection to the custodians, and for the coordinator's lists."""

    def __init__(self, cluster: Cluster, custodians: Custodians, memory: Memory) -> None:
        self._cluster, self._custodians, self._choices = cluster, custodians, _Choices()
        rosters = {each.digest: each for each in (cluster.before, cluster.after)}
        self._profile = SimpleNamespace(roster=cluster.after, quorum=cluster.quorum, roster_of=rosters.get)
        self._profile.has_ended = self._profile.note_end = lambda *_: False  # each question is that of a new profile
        self._connection = SimpleNamespace(begin=lambda: None)
        self._disks: Sequence[Disk] = ()
        self._epochs: Sequence[Epoch] = ()
        self._shown: Shown | None = None
        self._pages: Sequence[tuple[Shown, ...]] = ()
        self._verdicts: Sequence[tuple[Shown, bool]] = ()
        self._passed: tuple[Epoch, Sequence[Disk]] | None = None
        self._lying = True
        self._memory, self._known, self._numbers = memory, memory.results, memory.numbers
        for name in ("_record", "_question", "_said", "_readings", "_everything_said", "_asked"):
            setattr(self, name, cache(getattr(self, name)))

    def install(self, patch) -> None:
        patch.setattr(agreement, "LedgerStatement", SimpleNamespace(verify=lambda statement, _: statement))
        patch.setattr(change_outcomes, "_LOG", SimpleNamespace(warning=lambda *_: None))
        patch.setattr(keys, "_RETRIES", 0)
        for module in (keys, outcomes):
            patch.setattr(module, "ClusterChanges", lambda *_: self)
        patch.setattr(held_epochs, "asyncio", _Now)
        for name in ("fetch_key", "_all_pages", "get_key", "all_as_stated", "_ask", "_as_stated", "_not_newest"):
            patch.setattr(keys, name, getattr(self, f"_{name.lstrip('_')}"))
        patch.setattr(held_epochs, "held_epochs", self._held_epochs)
        patch.setattr(held_epochs, "lists_if_active", self._ask)  # a quorum alone is among the answers that are tried

    # -- what the search asks ------------------------------------------------------------------------------------------

    def conclusions(self, disks: Sequence[Disk], epochs: tuple[Epoch, ...]) -> Conclusions:
        """``disks`` are the honest custodians with current statements. The coordinator has the ``epochs``."""
        key = "all", epochs, *sorted(self._everything_said(each, epochs) for each in disks)
        if key not in self._known:
            self._disks, self._epochs = disks, epochs
            self._known[key] = self._conclude()
        return self._known[key]

    def takes(self, disks: Sequence[Disk], epoch: Epoch) -> bool:
        """Whether it takes the epoch for new work, if all honest custodians answer, and no others."""
        self._disks, self._lying = disks, False
        try:
            return Shown(epoch, "active") in self._about("newest", Shown(epoch, "active"))
        finally:
            self._lying = True

    def _conclude(self) -> Conclusions:
        claims = [Shown(each, claim) for each in self._epochs for claim in CLAIMS]
        newest = {each for claim in claims for call in ("newest", "still") for each in self._about(call, claim)}
        single = {each for claim in claims for each in self._about("one", claim)}
        tables = tuple(self._about(call, claim) for claim in claims for call in ("newest", "one", "listed"))
        key = "lists", self._epochs, tables, self._lists()
        if key not in self._known:
            session = SimpleNamespace(connection=lambda: self._connection, profile=self._profile)
            methods = key_methods.KeyMethods(session)
            possible = [claim for claim in claims if self._about("listed", claim)]
            pairs = combinations([each for each in possible if each.state == "active"], 2)
            few = [(), *((each,) for each in possible)]
            self._known[key] = (
                self._with_pages(few, methods.keys),
                self._with_pages([*few, *pairs], lambda: methods.key_epochs(KEY)),
            )
        made = (each for each in self._epochs if not each.invented)
        done = {(each, outcome) for each in made for outcome in self._about("done", Shown(each, "active"))}
        return Conclusions(frozenset(newest), frozenset(single), *self._known[key], frozenset(done))

    def _with_pages(self, pages: Sequence[tuple[Shown, ...]], call) -> frozenset[tuple[Shown, ...]]:
        async def run():
            return tuple(map(self._shown_in, await call()))

        self._pages = pages
        return frozenset(self._choices.results(run))

    # -- one epoch -----------------------------------------------------------------------------------------------------

    def _about(self, call: str, claim: Shown) -> tuple:
        """The results of one of the client's functions, if the coordinator shows this epoch."""
        if call == "done":
            return self._with_any_answers(self._done, claim)
        key = call, claim, self._with_any_answers(self._stated, claim)
        if key not in self._known:
            outer = self._shown, self._verdicts
            self._shown, self._verdicts = claim, key[-1]
            self._known[key] = self._choices.results(lambda: self._call(call, claim))
            self._shown, self._verdicts = outer
        return self._known[key]

    async def _call(self, call: str, claim: Shown) -> Shown | None:
        arguments, record = (self._connection, self._profile), self._record(claim)
        if call == "listed":
            return self._shown_in(*await _REAL.all_as_stated(*arguments, [record]))
        if call == "still":
            found = await keys.if_still_newest(*arguments, record) if claim.state == "active" else None
            return found and self._shown_in(found)
        return self._shown_in(await _REAL.get_key(*arguments, KEY, claim.epoch.number if call == "one" else None))

    def _with_any_answers(self, judge, claim: Shown) -> tuple:
        """The results of ``judge`` for any statements that the coordinator can pass on."""
        if not self._lying:
            return self._choices.results(partial(judge, claim, self._disks))
        numbers = [self._said(each, claim.epoch) for each in self._disks]
        said, verdicts = dict(zip(numbers, self._disks, strict=True)), self._memory.verdicts
        # The corrupt ones can repeat what an honest one says. So repetitions matter only where all must answer.
        groups = [*_subsets(sorted(said)), *([tuple(sorted(numbers))] if judge == self._done else [])]
        found = {}
        for passed in groups:
            if (key := (judge.__name__, claim, passed)) not in verdicts:
                verdicts[key] = self._choices.results(partial(judge, claim, [said[each] for each in passed]))
            found |= dict.fromkeys(verdicts[key])
        return tuple(found)

    async def _stated(self, claim: Shown, passed: Sequence[Disk]) -> tuple[Shown, bool]:
        self._passed, record = (claim.epoch, passed), self._record(claim)
        statements = await _REAL._ask(self._connection, self._profile, [record])
        found, is_newest = _REAL._as_stated(record, statements, self._profile)
        return self._shown_in(found), is_newest

    async def _done(self, claim: Shown, passed: Sequence[Disk]) -> ChangeOutcome:
        self._passed = claim.epoch, passed
        await outcomes.NewEpoch(self._connection, self._profile)._require_committed(claim.epoch.certificate)
        return self._last.confirmation(claim.epoch.digest).outcome

    def _record(self, shown: Shown) -> keys.KeyRecord:
        message = coordinator_pb2.Key(key_id=KEY, epoch=shown.epoch.number, state=shown.state)
        return keys.record_of(message, shown.epoch.certificate)

    def _shown_in(self, record: keys.KeyRecord) -> Shown:
        return Shown(self._cluster.by_digest[record.certificate_sha256], record.state)

    def _question(self, epoch: Epoch) -> Question:
        """The largest question that the client asks about this epoch."""
        topics = keys.key_topic(KEY), keys.epoch_topic(KEY, epoch.number), keys.old_key(KEY)
        return self._asked(topics, (epoch.digest,), (KEY, f"{KEY}/{epoch.number}"))

    def _asked(self, topics, changes, names) -> Question:
        return Question("0" * 32, tuple(sorted({each.tag for each in topics})), changes, keys=tuple(sorted(set(names))))

    def _said(self, disk: Disk, epoch: Epoch) -> int:
        """A number for all that the client reads in this custodian's statements about the epoch."""
        said = self._custodians.state(disk, self._question(epoch))
        read = said.topics, said.applied, said.decided, tuple(said.keys.items()), said.holds
        return self._numbers.setdefault(read, len(self._numbers))

    def _everything_said(self, disk: Disk, epochs: tuple[Epoch, ...]) -> int:
        said = self._custodians.listed(disk), *(self._said(disk, each) for each in epochs)
        return self._numbers.setdefault(said, len(self._numbers))

    # -- stand-ins -----------------------------------------------------------------------------------------------------

    async def about_keys(self, topics, changes, names, **_) -> LedgerStatements:
        question = self._asked(tuple(topics), tuple(changes), tuple(names))
        epoch, passed = self._passed
        honest = [self._custodians.state(each, question) for each in passed]
        answers = dict(zip(self._cluster.honest, honest, strict=False))
        if self._lying:
            lie = _Lie(self._cluster, question, honest, epoch, self._choices.one_of)
            answers |= dict.fromkeys(self._cluster.corrupt, lie)
        self._last = LedgerStatements(self._cluster.after, question, answers, {})
        return self._last

    async def ask(self, topics, changes) -> SimpleNamespace:
        return SimpleNamespace(statements=await self.about_keys(topics, changes, ()))

    async def _ask(self, *_, **__) -> None:
        pass

    def _as_stated(self, *_) -> tuple[keys.KeyRecord, bool]:
        """Any result of the real function."""
        shown, is_newest = self._choices.one_of(self._verdicts)
        return self._record(shown), is_newest

    def _not_newest(self, *_) -> KeyquorumError:
        return UnavailableError(Reason.EPOCH, "not the newest")

    async def _fetch_key(self, *_) -> keys.KeyRecord:
        return self._record(self._shown)

    async def _all_pages(self, *_) -> tuple[keys.KeyRecord, ...]:
        return tuple(map(self._record, self._choices.one_of(self._pages)))

    async def _get_key(self, _connection, _profile, _key_id, number: int | None = None) -> keys.KeyRecord:
        """Any result of the real function."""
        claims = [self._shown] if self._shown else [Shown(each, claim) for each in self._epochs for claim in CLAIMS]
        fitting = (each for each in claims if number in (None, each.epoch.number))
        results = dict.fromkeys(each for claim in fitting for each in self._about("one" if number else "newest", claim))
        return self._record(self._choices.one_of(list(results)))

    async def _all_as_stated(self, _connection, _profile, records) -> tuple[keys.KeyRecord, ...]:
        """Any result of the real function, as if it asked about each epoch alone."""
        claims = (Shown(self._shown_in(each).epoch, CLAIMS[each.state == "destroyed"]) for each in records)
        return tuple(self._record(self._choices.one_of(self._about("listed", each))) for each in claims)

    # -- the custodians' lists -----------------------------------------------------------------------------------------

    def _lists(self) -> tuple[bytes, ...]:
        return tuple(sorted(map(self._custodians.listed, self._disks)))

    async def _held_epochs(self, *_) -> SimpleNamespace:
        def any_result(method: str, *arguments):
            key = method, self._lists(), arguments[:-1], tuple(map(self._shown_in, arguments[-1]))
            if key not in self._known:

                async def run():
                    held = self._choices.one_of(self._readings(self._lists()))
                    return tuple(map(self._shown_in, getattr(held, method)(*arguments)))

                self._known[key] = self._choices.results(run)
            return tuple(map(self._record, self._choices.one_of(self._known[key])))

        return SimpleNamespace(
            with_hidden=lambda listed: any_result("with_hidden", listed),
            with_hidden_epochs=lambda key_id, listed: any_result("with_hidden_epochs", key_id, listed),
        )

    def _readings(self, lists: tuple[bytes, ...]) -> list[held_epochs.EpochListings]:
        """Any of these lists, with a corrupt one that has any part of any of them."""
        found = []
        for passed in dict.fromkeys(_subsets(lists)):
            for lie in dict.fromkeys([b"", *(part for each in passed for part in _parts(each))]):
                told = dict(zip(self._cluster.honest, passed, strict=False)) | dict.fromkeys(self._cluster.corrupt, lie)
                digests = {name: hashlib.sha256(each).hexdigest() for name, each in told.items()}
                valid = {name: SimpleNamespace(epochs=each, description=_NOTHING) for name, each in digests.items()}
                statements = SimpleNamespace(valid=valid, current=valid, problems={})
                attachments = {digests[name]: each for name, each in told.items()}
                held = held_epochs.EpochListings(self._cluster.quorum, statements, attachments, {})
                held.epochs = cache(held.epochs)
                found.append(held)
        return found


def _subsets(items: Sequence) -> list[tuple]:
    return [some for size in range(len(items) + 1) for some in combinations(items, size)]


@cache
def _parts(listed: bytes) -> list[bytes]:
    whole = changes_pb2.EpochList.FromString(listed)
    some = _subsets(whole.epochs)[1:]
    return [changes_pb2.EpochList(epochs=each, terms=whole.terms).SerializeToString() for each in some]
