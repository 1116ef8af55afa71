"""What the coordinator needs only for releases 0.1 to 0.3.

- ``protocol``: chooses the next four in a cluster without a minimum cluster version
- ``ledger``: a ledger that has no changes
- ``ceremonies``: ceremonies that wait for no decision
- ``api``: what callers do not get
- ``revocation_relay``: gives the operators' revocations to each custodian
- ``grant_revocations``: collects receipts for an owner's revocation
- ``header_copies``: enters the copies of rewrapped headers that release 0.3 has left in the store
- ``unrecorded_changes``: has records written for what release 0.3 has changed in a shared database
- ``moved``: where the modules and names of release 0.2 are now
"""
