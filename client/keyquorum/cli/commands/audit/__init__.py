"""Commands for auditors and independent witnesses.

- ``audit``: monitors the ledger, and writes reports
- ``exposure``: the command ``audit exposure``
- ``ledger``: verifies the ledger
- ``witness``: runs an independent witness
- ``options``: options of the commands that read the ledger
"""
