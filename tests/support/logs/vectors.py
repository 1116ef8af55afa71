"""The vectors of changes, and a ledger that judges them."""

from keyquorum_core.changes.rules import judge
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import peek_roster
from tests.support.samples.signed_vectors import load

DOCUMENT = load("changes")
NAMED = {each["name"]: each for each in DOCUMENT["vectors"]}


class Ledger:
    def __init__(self):
        self.cluster_id, self.roster, self.time, self.topics = DOCUMENT["cluster_id"], None, 0, {}
        self.size = 0

    def newest(self, topic):
        return self.topics.get(topic.tag)

    def enter(self, leaf, content):
        self.time, self.size = max(self.time, leaf.time), self.size + 1
        try:
            effect = judge(leaf, content, self)
        except KeyquorumError as error:
            return error.reason, {}
        means = {topic.tag: value for topic, value in {**effect.derived_entries, effect.topic: effect.value}.items()}
        self.topics |= {tag: InForce(effect.digest, value, self.size, lambda: content) for tag, value in means.items()}
        self.roster = peek_roster(content) if effect.topic == ROSTER else self.roster
        return "ok", means
