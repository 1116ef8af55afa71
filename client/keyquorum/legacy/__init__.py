"""What the client needs only for releases 0.1 and 0.2.

- ``protocol``: the one choice between today's protocol and the older one, and the formats that differ
- ``changes``: a ledger without changes
- ``keys``: epochs as the coordinator reports them
- ``ceremonies``: outcomes that no ledger decides
- ``receipts``: data notices and revocations that custodians confirm with receipts
- ``revocation_lists``: the operators' revocations, which the coordinator passes on to each custodian
- ``moved``: where the modules and names of release 0.2 are now
"""
