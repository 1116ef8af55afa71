"""The entries of the public ledger (docs/spec/leaves.md).

- ``types``: one class for each type of leaf
- ``continuation``: a new log that continues one that lost leaves
"""
