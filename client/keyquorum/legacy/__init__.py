"""What the client needs only for releases 0.1 and 0.2.

- ``receipts``: data notices and revocations that custodians confirm with receipts
- ``revocation_lists``: the operators' revocations, which the coordinator passes on to each custodian
- ``moved``: where the modules and names of release 0.2 are now
"""
