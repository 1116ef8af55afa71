"""Views of given documents, for tests of checks that need no ledger."""

from types import SimpleNamespace

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.changes.rules import NO_HISTORY
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_custodian.decide.documents import Accepted, Operators, Versions
from keyquorum_custodian.decide.views import Sources

ROSTER = SimpleNamespace(expires_at=MAX_INTEGER)


def log(**members):
    """A ledger without changes, unless ``members`` give it some."""
    empty = {"history": NO_HISTORY, "committed_size": 0, "stated_size": 0, "lost_depth": 0}
    return SimpleNamespace(**empty | {"before": lambda _: (NO_HISTORY, 0)} | members)


class Documents:
    """The accepted value of each kind, and then those that wait."""

    def __init__(self, values):
        self.values = values

    def versions_of(self, kind):
        made = [
            Accepted(kind.name, 1, each.digest, 0, MAX_INTEGER, (), each) for each in self.values.get(kind.name, ())
        ]
        return Versions(kind, Operators(1, {}), accepted=next(iter(made), None), upcoming=made[1:])

    def now(self):
        return 0


def for_workers(references, inventory):
    """The list ``references`` can grow later."""
    return Sources(log(), Documents({REFERENCE_VALUES.name: references, INVENTORY.name: [inventory]}), ROSTER)
