"""Jobs that are packed without a network, and their results (docs/guides/owner/air-gap.md).

- ``committee``: proves which earlier custodians may have signed the receipts of a result
- ``packing``: packs and submits such a job, and fetches and unpacks its result
- ``sections``: the file format of packed jobs and their results
"""
