"""Formats in which the state of a cluster made by releases 0.1 to 0.3 enters its ledger.

- ``revocation_lists``: how custodians import the grants and services that were revoked outside the ledger
- ``epoch_lists``: how the epochs from before the migration enter the ledger
- ``signed_notices``: which custodians may have stored data notices outside the ledger
"""
