"""Decides how a custodian moves from one roster or log to the next (docs/spec/ledger.md).

These functions store nothing and ask no one. The package ``keyquorum_custodian.transitions`` collects their facts, and
acts on their verdicts.

In reading order:

- ``facts``: what the rules know about the ledger's rosters and about this custodian
- ``roster_rules``: one function for each numbered rule in "New rosters"
- ``commits``: applies these rules in order, to find how much of the ledger is committed
- ``successor_ledgers``: whether a new log continues the one that this custodian has followed
- ``retained_changes``: when a restriction that a successor ledger has lost stops applying
"""
