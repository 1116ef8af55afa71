"""Decides whether a custodian may skip the entries that an index leaves out (docs/spec/ledger.md).

Invariant: an honest custodian that knows the same tree has stated the index, so no change and no run is skipped.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from keyquorum_core.commit_quorums import is_commit_quorum
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.ledger.entry_index import EntryIndex, IndexStatement
from keyquorum_core.operators.roster import Roster


def require_stated(index: EntryIndex, root: bytes, statements: Sequence[bytes], roster: Roster, me: str) -> None:
    """``root`` is that of the first ``index.size`` entries of the accepted tree. Raises ``NO_QUORUM``."""
    expected = roster.cluster_id, index.size, root.hex(), index.digest()
    signers = set()
    for envelope in statements[: len(roster.custodians)]:
        with suppress(KeyquorumError):
            statement = IndexStatement.verify_named(envelope, lambda named: roster.custodian(named.custodian).identity)
            # A statement about another tree or another index says nothing about this one.
            if (statement.cluster_id, statement.size, statement.root, statement.index_sha256) == expected:
                signers.add(statement.custodian)
    quorum, others = roster.quorum_of(), signers - {me}
    # Corrupt custodians could leave out a revocation. Under "2 of 2", one of them forms a commit quorum with this one.
    if not (quorum.is_qualified(others) and is_commit_quorum(quorum, {*others, me})):
        raise RefusedError(
            Reason.NO_QUORUM,
            "too few custodians have stated this index of entries",
            expected="a quorum of the others, which forms a commit quorum with this custodian",
            actual=", ".join(sorted(others)) or "none",
        )
