"""Formats and names that exist only for releases 0.1 and 0.2.

- ``revocation_lists``: how custodians hand on the revocations of release 0.2
- ``epoch_lists``: how the epochs of these releases enter the ledger
- ``grant_revocation``: an owner's revocation, and the custodians' receipts
- ``signing_functions``: functions that records have replaced with methods
- ``signed_notices``: data notices outside the ledger, and their receipts
- ``old_names``: makes the modules and names of release 0.2 importable
- ``moved``: where the modules and names of release 0.2 are now
"""
