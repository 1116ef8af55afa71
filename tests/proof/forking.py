"""A malicious coordinator that shows forks to real custodians, and records what they do as steps of the model.

It has the keys of the log and of the malicious custodians. It gets an honest custodian's cosignature only by asking.
"""

from collections import Counter
from dataclasses import dataclass
from enum import Enum, auto

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.ledger.cosignatures import verify_signature
from keyquorum_core.ledger.log_keys import open_checkpoint, origin_digest
from keyquorum_core.ledger.notes import NoteSignature
from keyquorum_custodian.ledger.witness import CheckpointUpdate, CosignedNote, Tail
from tests.proof.interpretation import is_prefix
from tests.proof.replay import Step
from tests.support.ledger import MemoryLog


class Request(Enum):
    """The ways in which a custodian gets a checkpoint."""

    UPDATE = auto()
    UPDATE_AND_COSIGN = auto()
    ADD_CHECKPOINT = auto()


@dataclass(frozen=True)
class Vote:
    """A cosignature, and the history for which the coordinator presents it."""

    custodian: str
    history: tuple[bytes, ...]
    lines: tuple[NoteSignature, ...]


class ForkingCoordinator:
    """``committee`` is newly founded, and has not seen its ledger yet. A history is a tuple of short names of entries,
    and of the contents of the founding changes."""

    def __init__(self, committee, malicious):
        self.malicious = frozenset(malicious)
        self.honest = [name for name in committee.ids if name not in malicious]
        self.founding = committee.founding
        self.run = []
        self.votes = []
        self.refusals = Counter()
        self.accepted = dict.fromkeys(self.honest, ())
        self.committed = dict.fromkeys(self.honest, ())
        self._committee = committee
        self._founded_at = int(committee.clock())
        self._logs = {}
        self._histories = {}
        self._log(())

    def found(self):
        """Has the founding changes committed, as an honest coordinator would."""
        self.gather(dict.fromkeys(self.honest, self.founding))

    def gather(self, histories):
        """Has each custodian cosign its history, and then shows it all votes for that history."""
        for name, history in histories.items():
            self.show(name, history, Request.UPDATE_AND_COSIGN)
        for name, history in histories.items():
            self.show(name, history, votes=self.votes_for(history))

    def votes_for(self, history):
        """Each custodian's longest vote within this history. The malicious custodians vote for all of it."""
        for name in sorted(self.malicious):
            checkpoint = self._log(history).checkpoint().checkpoint
            if Step("cosign", name, history) not in self.run:
                lines = self._committee.ledger.witnesses[name].cosign(checkpoint, int(self._committee.clock()))
                self._record_vote(name, checkpoint, lines)
        fitting = [vote for vote in self.votes if is_prefix(vote.history, history)]
        return list({vote.custodian: vote for vote in sorted(fitting, key=lambda vote: len(vote.history))}.values())

    def show(self, name, history, request=Request.UPDATE, *, votes=(), old_size=None):
        """Sends the best proofs that exist, which are wrong for another branch. ``old_size`` is by default true."""
        log = self._log(history)
        old_size = min(len(self.accepted[name]) if old_size is None else old_size, log.size)
        signed = log.checkpoint()
        vouched = tuple(self._note_of(vote, log) for vote in votes if vote.custodian != name)
        tail = log.tail(log.size) or Tail(0, history)
        update = CheckpointUpdate(old_size, log.consistency(old_size), signed.encode(), vouched=vouched, tail=tail)
        if request is Request.ADD_CHECKPOINT:
            lines = self._ask(name, lambda witness: witness.cosign(old_size, update.proof, update.checkpoint))
        else:
            lines = self._ask(name, lambda witness: witness.serve(update, cosign=request is not Request.UPDATE))
        if lines:
            self._record_vote(name, signed.checkpoint, lines)

    def fetch(self, name):
        """Collects the cosignatures that a custodian gives out without being shown a checkpoint."""
        keys = self._committee.log.keys
        newest = self._ask(name, lambda witness: witness.newest(witness.log))
        published = self._ask(name, lambda witness: witness.published(origin_digest(keys.origin)))
        for note in filter(None, (newest, published)):
            signed = open_checkpoint(note, keys)
            if lines := tuple(line for line in signed.note.signatures if line.name != keys.origin):
                self._record_vote(name, signed.checkpoint, lines)

    def restart(self, name):
        self._node(name).close()
        del self._committee.nodes[name]
        self._observe(name)

    def _node(self, name):
        return self._committee.open(name, shown=False)

    def _ask(self, name, call):
        """Returns None if the custodian refuses. It may have taken steps before that."""
        witness = self._node(name).witness
        # An alarm would end the attack. The proof does not rely on alarms, so a careless admin clears each one.
        for alarm in witness.open_alarms:
            witness.clear(alarm.number, "cleared without a look")
        try:
            return call(witness)
        except KeyquorumError as error:
            self.refusals[error.reason] += 1
            return None
        finally:
            self._observe(name)

    def _observe(self, name):
        node = self._node(name)
        accepted = self._histories[node.witness.root]
        if accepted != self.accepted[name]:
            self.accepted[name] = accepted
            self.run.append(Step("accept", name, accepted))
        assert node.reader.committed_size <= len(accepted), f"{name} has committed entries that it has not accepted"
        committed = accepted[: node.reader.committed_size]
        if committed != self.committed[name]:
            self.committed[name] = committed
            self.run.append(Step("decide", name, committed))

    def _record_vote(self, name, checkpoint, lines):
        for key, line in zip(self._committee.ledger.witnesses[name].keys, lines, strict=True):
            verify_signature(key, checkpoint, line)
        history = self._histories[checkpoint.root]
        self.votes.append(Vote(name, history, lines))
        self.run.append(Step("cosign", name, history))

    def _note_of(self, vote, shown):
        note = self._log(vote.history).checkpoint().with_signatures(*vote.lines).encode()
        return CosignedNote(note, shown.consistency(min(len(vote.history), shown.size)))

    def _log(self, history):
        if history not in self._logs:
            log = self._logs[history] = MemoryLog(self._committee.log, self._committee.clock)
            for entry in history:
                if entry in self.founding:
                    log.enter(entry, self._founded_at)
                else:
                    log.append(entry)
            self._histories[log.root()] = history
        return self._logs[history]
