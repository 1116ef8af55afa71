"""Explores every way in which a coordinator can show histories to honest custodians, on the real :class:`Witness` (G3).

The coordinator has the log's keys, and an unqualified set of custodians that cosign anything for it. At each step, it
either lets half a day pass or shows one honest custodian another leaf, one of two conflicting ones. All other actions
only help the coordinator, so they always happen: every custodian cosigns what it sees, and gets all matching
cosignatures.

States are equal if they differ only in names, or in ages above one day. So the number of states is finite, and the
search visits all of them. An attack that it does not find is impossible with this few leaves. ``make explore`` uses
more leaves.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import permutations

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.cosignatures import Cosigner, Cosigners
from keyquorum_core.ledger.log_keys import LogSigner, SignedCheckpoint
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.ledger.notes import NoteSignature
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_custodian.ledger.store import ScratchLedgerStore
from keyquorum_custodian.ledger.vouchers import Vouchers
from keyquorum_custodian.ledger.witness import CheckpointUpdate, CosignedNote, Witness
from tests.support.ledger import MemoryLog
from tests.support.scenes.witness_scene import lone_witness

pytestmark = pytest.mark.slow

START = 1_800_000_000
DAY = 86400
STEP = DAY // 2
OLDEST = DAY // STEP + 1
"""Steps after which everything is too old."""
SHARED = "."
"""The leaf that all histories begin with. Others are a letter each, so that a history is a word."""


class Clock:
    now = START

    def __call__(self) -> float:
        return self.now


@dataclass(frozen=True)
class Signer:
    """A cosigner that caches its signatures, because a search asks for the same ones thousands of times."""

    inner: Cosigner

    @property
    def keys(self) -> object:
        return self.inner.keys

    @functools.cache  # noqa: B019 - it lives as long as the tests
    def cosign(self, checkpoint: Checkpoint, now: int) -> tuple[NoteSignature, NoteSignature]:
        return self.inner.cosign(checkpoint, now)


class Trust(LogTrust):
    """Verifies each note once."""

    @functools.cache  # noqa: B019
    def _open(self, data: bytes) -> SignedCheckpoint:
        return super().open(data)

    def open(self, data: bytes) -> SignedCheckpoint:
        return self._open(data)

    @functools.cache  # noqa: B019
    def _look(self, data: bytes) -> Cosigners:
        return super().look(super().open(data), now=START + 1000 * DAY)

    def look(self, signed: SignedCheckpoint, *, now: int, oldest: int = 0, skew: int = 60) -> Cosigners:
        times = self._look(signed.encode()).current
        return Cosigners(
            {name: time for name, time in times.items() if time >= oldest},
            {name: time for name, time in times.items() if time < oldest},
            {},
        )

    __hash__ = object.__hash__


class Store(ScratchLedgerStore):
    """A store that remembers which custodians vouched."""

    def __init__(self) -> None:
        super().__init__()
        self._until: dict[str, int] = {}

    def vouchers(self, log: str) -> dict[str, int]:
        return dict(self._until)

    def keep_vouchers(self, log: str, until: Mapping[str, int]) -> None:
        self._until = dict(until)


Past = tuple[str, str, tuple[int, ...]]
"""A custodian's jurisdiction, its history, and how many steps ago it accepted each leaf after the first."""


@dataclass
class Node:
    """An honest custodian. ``signed``: by history, its newest cosignatures on it."""

    name: str
    witness: Witness
    history: str
    accepted: tuple[int, ...]
    signed: dict[str, tuple[NoteSignature, ...]]


class Committee:
    """A committee to search.

    ``laws`` has each custodian's jurisdiction, and ``corrupt`` has the positions of those that work for the
    coordinator.
    """

    def __init__(self, rule: Mapping[str, object], laws: Sequence[str], corrupt: Collection[int], leaves: int) -> None:
        self.clock = Clock()
        self.leaves = leaves
        self.laws = {f"c-{number}": law for number, law in enumerate(laws)}
        self.signers = {name: Signer(Cosigner.generate(f"demo/{name}")) for name in self.laws}
        self.corrupt = [f"c-{number}" for number in corrupt]
        self.honest = [name for name in self.laws if name not in self.corrupt]
        self.log = LogSigner.generate("demo/ledger")
        quorum = Quorum(rule, [Custodian(name, law) for name, law in self.laws.items()])
        assert not quorum.is_qualified(self.corrupt)
        self.trust = Trust(self.log.keys, {name: each.inner.keys for name, each in self.signers.items()}, quorum)
        self._shared = {id(each): each for each in (self.trust, self.clock, *self.signers.values())}

    @functools.cache  # noqa: B019
    def tree(self, history: str) -> MemoryLog:
        made = MemoryLog(self.log, lambda: START)
        for leaf in history:
            made.append(leaf.encode())
        return made

    @functools.cache  # noqa: B019
    def checkpoint(self, history: str) -> SignedCheckpoint:
        return self.tree(history).checkpoint()

    def begin(self) -> list[Node]:
        self.clock.now = START
        nodes = []
        for name in self.honest:
            witness = lone_witness(self.trust, self.signers[name], Store(), self.clock, name)
            nodes.append(Node(name, witness, "", (), {}))
        for node in nodes:
            self.show(node, SHARED)
            node.accepted = ()
        self.tell(nodes)
        return nodes

    def copied(self, nodes: list[Node]) -> list[Node]:
        return [
            replace(node, witness=copy.deepcopy(node.witness, dict(self._shared)), signed=dict(node.signed))
            for node in nodes
        ]

    def show(self, node: Node, leaf: str) -> None:
        history = node.history + leaf
        proof = self.tree(history).consistency(len(node.history))
        node.witness.update(CheckpointUpdate(len(node.history), proof, self.checkpoint(history).encode()))
        node.history, node.accepted = history, (*node.accepted, self.clock.now)

    def tell(self, nodes: list[Node]) -> None:
        """Have every custodian cosign its history, and show it the others' cosignatures on prefixes of that history."""
        for node in nodes:
            update = CheckpointUpdate(len(node.history), (), self.checkpoint(node.history).encode())
            node.signed[node.history] = node.witness.serve(update, cosign=True)
        for node in nodes:
            newest, tree = self.checkpoint(node.history), self.tree(node.history)
            quorum = newest.with_signatures(*node.signed[node.history])
            for name in self.corrupt:
                quorum = quorum.with_signatures(*self.signers[name].cosign(newest.checkpoint, self.clock.now))
            vouched = tuple(
                CosignedNote(self.checkpoint(history).with_signatures(*lines).encode(), tree.consistency(len(history)))
                for other in nodes
                for history, lines in other.signed.items()
                if other is not node and node.history.startswith(history)
            )
            update = CheckpointUpdate(len(node.history), (), newest.encode(), quorum.encode(), (), vouched)
            node.witness.update(update)

    def releases(self, node: Node) -> bool:
        """Whether this custodian gives out a key for the newest leaf that it sees."""
        place = self.tree(node.history).inclusion(len(node.history) - 1)
        refused: KeyquorumError | None = None
        try:
            node.witness.require_shown(leaf_hash(node.history[-1].encode()), place)
        except KeyquorumError as error:
            refused = error
        assert refused is None or refused.reason is Reason.LEDGER_UNWITNESSED
        return refused is None

    # -- all states ------------------------------------------------------------------------------------------------

    def moves(self, nodes: list[Node]) -> Iterator[tuple[str, list[Node]]]:
        later = self.copied(nodes)
        self.clock.now += STEP
        self.tell(later)
        yield "time passes", later
        self.clock.now -= STEP
        for number, node in enumerate(nodes):
            for leaf in "ab" if len(node.history) <= self.leaves else "":
                shown = self.copied(nodes)
                self.show(shown[number], leaf)
                self.tell(shown)
                yield f"{node.name} sees {shown[number].history}", shown

    def past(self, node: Node) -> Past:
        ages = tuple(min(OLDEST, (self.clock.now - at) // STEP) for at in node.accepted)
        return self.laws[node.name], node.history, ages

    def canonical(self, nodes: list[Node]) -> tuple[Past, ...]:
        """Return one key for all states that differ only in the names of leaves, or of custodians in one
        jurisdiction.
        """
        pasts = [self.past(node) for node in nodes]
        swapped = [(law, history.translate(_SWAP), ages) for law, history, ages in pasts]
        return min(tuple(sorted(pasts)), tuple(sorted(swapped)))

    def search(self, wrong: Callable[[list[Node]], bool]) -> tuple[int, tuple[str, ...] | None]:
        """How many states there are, and the shortest way to one that is ``wrong``."""
        begin = self.begin()
        seen, queue = {self.canonical(begin)}, [(START, begin, ("begin",))]
        for now, nodes, way in queue:
            self.clock.now = now
            if wrong(nodes):
                return len(seen), way
            for what, following in self.moves(nodes):
                state = self.canonical(following)
                if state not in seen:
                    seen.add(state)
                    queue.append((self.clock.now, following, (*way, what)))
        return len(seen), None

    # -- what must not be ------------------------------------------------------------------------------------------

    def old(self, node: Node) -> str:
        """The part of its history that a custodian accepted more than a day ago."""
        return node.history[: 1 + sum(at < self.clock.now - DAY for at in node.accepted)]

    def undecided(self, nodes: list[Node]) -> bool:
        """Whether a custodian releases although no deciding set cosigned some old part of its history."""
        return any(
            self.releases(node)
            and not self.trust.decides(
                [*self.corrupt, *(each.name for each in nodes if each.history.startswith(self.old(node)))]
            )
            for node in nodes
        )

    def two_ledgers(self, nodes: list[Node]) -> bool:
        """Whether two custodians release although they have seen different histories for more than a day."""
        old = [self.old(node) for node in nodes if self.releases(node)]
        return any(not (a.startswith(b) or b.startswith(a)) for a, b in permutations(old, 2))

    def hidden(self, nodes: list[Node]) -> bool:
        """Whether auditors accept a history that lacks a leaf which an honest custodian saw more than a day ago."""
        for history in {node.history[:size] for node in nodes for size in range(1, len(node.history) + 1)}:
            times = dict.fromkeys(self.corrupt, self.clock.now)
            for node in nodes:
                lines = [lines for signed, lines in node.signed.items() if history.startswith(signed)]
                times[node.name] = max(int.from_bytes(first.signature[:8], "big") for first, _ in lines)
            accepted = self.clock.now - self.trust.decided_at(times) <= DAY
            if accepted and any(not history.startswith(self.old(node)) for node in nodes):
                return True
        return False


_SWAP = str.maketrans("ab", "ba")
TWO_OF_THREE = {"at_least": 2}, ("CH", "CH", "CH"), (2,)
THREE_OF_FIVE = {"at_least": 3}, ("CH",) * 5, (3, 4)
TWO_LAWS = {"at_least": 2, "jurisdictions": 2}, ("CH", "CH", "IS", "NO")


def search(committee: Committee, *wrong: Callable[[list[Node]], bool], states: int) -> None:
    """Assert that no state is ``wrong``, and that the search visited more than ``states`` states."""
    found, way = committee.search(lambda nodes: any(each(nodes) for each in wrong))
    assert way is None
    assert found > states


def test_two_of_three_with_a_corrupt_one_keep_one_ledger() -> None:
    """Every leaf with a released key is in the history that a deciding set cosigns a day later, so auditors see it."""
    committee = Committee(*TWO_OF_THREE, leaves=2)
    search(committee, committee.undecided, committee.two_ledgers, committee.hidden, states=300)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("committee", [THREE_OF_FIVE, (*TWO_LAWS, (0, 1)), (*TWO_LAWS, (2,))], ids=str)
def test_larger_committees_keep_one_ledger(committee: tuple[Mapping[str, object], Sequence[str], tuple[int]]) -> None:
    made = Committee(*committee, leaves=1)
    search(made, made.undecided, made.two_ledgers, states=15)


def test_in_three_of_five_a_custodian_can_be_deceived_for_a_day() -> None:
    """No auditor ever sees the releases of that day. The guarantee is weaker than for two of three."""
    committee = Committee(*THREE_OF_FIVE, leaves=1)
    _, way = committee.search(committee.hidden)
    assert way is not None


@pytest.mark.parametrize("what", ["undecided", "two_ledgers"])
def test_a_quorums_word_alone_keeps_two(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This shows that the search can find a rule that is too weak."""
    monkeypatch.setattr(Vouchers, "require", lambda self, now: None)
    committee = Committee(*TWO_OF_THREE, leaves=1)
    _, way = committee.search(getattr(committee, what))
    assert way is not None
    assert sum(step == "time passes" for step in way) == OLDEST


@pytest.mark.quick
def test_fresh_cosignatures_on_an_old_part_are_too_weak(monkeypatch: pytest.MonkeyPatch) -> None:
    """The public ledger stops growing, and another one grows in secret."""
    monkeypatch.setattr(Vouchers, "_went_on", lambda self, size: START + 1000 * DAY)
    committee = Committee(*TWO_OF_THREE, leaves=1)
    _, way = committee.search(committee.undecided)
    assert way is not None
    assert committee.search(committee.two_ledgers)[1] is None, "the other one does not release meanwhile"


@pytest.mark.release_check
@pytest.mark.timeout(3600)
def test_more_leaves_in_two_of_three() -> None:
    committee = Committee(*TWO_OF_THREE, leaves=4)
    search(committee, committee.undecided, committee.two_ledgers, committee.hidden, states=3000)


@pytest.mark.release_check
@pytest.mark.timeout(3600)
def test_more_leaves_in_three_of_five() -> None:
    committee = Committee(*THREE_OF_FIVE, leaves=2)
    search(committee, committee.undecided, committee.two_ledgers, states=3000)
