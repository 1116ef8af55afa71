"""The commands for revocations.

- ``revoke``: revokes jobs, owners, workers and other subjects
- ``unentered_lists``: what ``revoke`` does with signed lists that the ledger lacks
"""
