"""Custodians without servers that were founded on the protocol of release 0.2, before and after their upgrade."""

from contextlib import contextmanager

from tests.support.custodian import build_committee
from tests.support.scenes.changes import let_ledger_decide
from tests.support.scenes.promises import open_committee


def open_older_committee(folder, size=3, policy=None):
    """Like :func:`open_committee`, with a roster that sets no minimum cluster version."""
    return open_committee(folder, size, policy, found=build_committee)


@contextmanager
def open_upgraded_committee(folder, size=3):
    """Epoch 1 of ``key-1`` was made under the roster ``committee.first``, and is not yet imported into the ledger."""
    with open_older_committee(folder, size) as (committee, _):
        committee.first = committee.roster
        let_ledger_decide(committee)
        yield committee
