"""What a custodian needs only for releases 0.1 and 0.2.

- ``protocol``: chooses the next five in a cluster without a minimum cluster version
- ``ledger``: reads a ledger that has no changes
- ``trust``: documents, added owners and restores without the ledger's say
- ``ceremonies``: ceremonies that wait for no decision
- ``notices``: data notices with receipts
- ``revoking``: the calls with which release 0.2 revokes
- ``revoked_grants``: the grants that were revoked in this way
- ``older_list``: whether the operators have revocations from before the ledger decided
- ``old_epochs``: the epochs from before the ledger decided
- ``upgrade``: what this custodian knows of the time before the ledger decided
- ``moved``: where the modules and names of release 0.2 are now
"""
