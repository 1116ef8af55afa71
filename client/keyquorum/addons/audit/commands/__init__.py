"""Commands for auditors and independent witnesses.

- ``audit``: monitors the ledger, and writes reports
- ``audit_exposure``: the command ``audit exposure``
- ``ledger``: verifies the ledger
- ``witness``: runs an independent witness
"""
