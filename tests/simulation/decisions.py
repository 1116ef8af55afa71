"""Checks that real custodians take only the steps of the proof's model (``tests/proof/steps.py``).

It notes what each one has on its disk, cosigns and decides. The coordinator's leaves later say which history each
root stands for. A lost custodian is outside the model, so no decision is checked until the cluster has healed.
"""

import hashlib
import operator
from collections import defaultdict
from itertools import chain, combinations

from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_custodian.ledger.reader import EntryReader
from keyquorum_custodian.ledger.store import LedgerStore
from tests.proof.steps import may_accept, may_cosign, may_decide
from tests.simulation.kernel import current_process
from tests.simulation.model import Invariant, ViolationError


class Decisions:
    """The world of the model. A history is a tuple of the leaves' hashes."""

    both = staticmethod(operator.and_)
    either = staticmethod(operator.or_)

    def __init__(self, custodians):
        self._rules = [_deciding_sets(custodians, len(custodians) // 2 + 1)]
        """The deciding sets of the rule in force, followed by those of a proposed rule."""
        self._histories = {_root(()): ()}
        self._accepted = defaultdict(tuple)
        self._cosigned = defaultdict(list)
        self._unchecked = []
        self.has_all_custodians = True
        self.count = 0

    def is_prefix(self, earlier, later):
        return later[: len(earlier)] == earlier

    def accepted(self, custodian):
        return self._accepted[custodian]

    def any_cosigned(self, member, holds):
        return any(map(holds, reversed(self._cosigned[member])))

    def all_members(self, deciding_set, holds):
        return all(map(holds, deciding_set))

    def watch(self):
        """Notes each step from now on."""
        stores = {}

        def note_disk():
            row = stores[current_process()]()
            self._note("accept", _root(()) if row is None else row.root)

        def opens(reader, keystore, witness, *_):
            stores[current_process()] = lambda: LedgerStore(keystore).newest(witness.log)

        def accepts(*_):
            if current_process() in stores:  # not the command that restores a backup
                note_disk()

        def cosigns(cosigner, checkpoint, now):
            note_disk()
            self._note("cosign", checkpoint.root)

        def decides(reader, size):
            note_disk()
            if self.has_all_custodians:
                self._note("decide", (size, tuple(self._rules)))

        _precede(EntryReader, "__init__", opens)
        _precede(LedgerStore, "accept", accepts)
        _precede(Cosigner, "cosign", cosigns)
        _precede(EntryReader, "_store_committed", decides)

    def _note(self, step, argument):
        self._unchecked.append((current_process().machine.name, step, argument))

    def lose(self, custodian):
        """Call :meth:`check` first."""
        self.has_all_custodians = False
        self.forget_disk(custodian)

    def forget_disk(self, custodian):
        """It goes on with another disk, but its cosignatures remain. Call :meth:`check` first."""
        self._accepted.pop(custodian, None)

    def propose_rule(self, custodians, quorum):
        """The proof's model has one roster. So until :meth:`settle_rule`, the votes under either rule are enough."""
        self._rules.append(_deciding_sets(custodians, quorum))

    def settle_rule(self):
        del self._rules[:-1]

    def check(self, leaves):
        """Replays the noted steps. ``leaves`` are those of the coordinator. Raises :class:`ViolationError`."""
        hashes = tuple(hashlib.sha256(b"\0" + leaf).digest() for leaf in leaves)
        self._histories |= {_root(hashes[:size]): hashes[:size] for size in range(len(hashes) + 1)}
        steps, self._unchecked = self._unchecked, []
        for custodian, step, argument in steps:
            self.count += step != "accept"
            if not self._take(custodian, step, argument):
                raise ViolationError(Invariant.RIGHT, f"the proof's model forbids a step of {custodian}: {step}")

    def _take(self, custodian, step, argument):
        if step == "decide":
            size, rules = argument
            history = self._accepted[custodian][:size]
            has_votes = any(may_decide(self, custodian, history, voters) for voters in chain(*rules))
            return has_votes and len(history) == size
        if (history := self._histories.get(argument)) is None:
            return False
        if step == "cosign":
            self._cosigned[custodian].append(history)
            return may_cosign(self, custodian, history)
        is_allowed = may_accept(self, custodian, history)
        self._accepted[custodian] = history
        return is_allowed


def _deciding_sets(custodians, quorum):
    """Each has more than half of the custodians outside any largest group that is no quorum."""
    outside = len(custodians) - (quorum - 1)
    return list(combinations(custodians, len(custodians) - (outside - 1) // 2))


def _precede(owner, name, observer):
    real = getattr(owner, name)

    def observed(*arguments):
        observer(*arguments)
        return real(*arguments)

    setattr(owner, name, observed)


_roots = {(): hashlib.sha256().digest()}


def _root(hashes):
    """RFC 6962."""
    if len(hashes) == 1:
        return hashes[0]
    if hashes not in _roots:
        middle = 1 << (len(hashes) - 1).bit_length() - 1
        _roots[hashes] = hashlib.sha256(b"\1" + _root(hashes[:middle]) + _root(hashes[middle:])).digest()
    return _roots[hashes]
