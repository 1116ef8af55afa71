"""What a custodian needs only for releases 0.1 and 0.2.

- ``protocol``: chooses the next three in a cluster without an oldest release
- ``reader``: reads a ledger that has no changes
- ``ceremonies``: ceremonies that wait for no decision
- ``notices``: data notices with receipts
- ``revoked_grants``: the revocations of release 0.2
- ``older_list``: whether the operators have revocations from before the ledger decided
- ``old_epochs``: the epochs from before the ledger decided
- ``upgrade``: what this custodian knows of the time before the ledger decided
- ``moved``: where the modules and names of release 0.2 are now
"""
