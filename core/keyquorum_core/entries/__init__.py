"""The entries of the public ledger (docs/spec/leaves.md).

- ``types``: one class for each type of leaf
- ``successor_ledger``: a new log that continues one that lost leaves
"""
