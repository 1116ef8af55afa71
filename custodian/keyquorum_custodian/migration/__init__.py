"""What a custodian needs for the state that releases 0.1 to 0.3 stored outside the ledger.

- ``old_epochs``: imports the epochs from before the migration
- ``revoked_grants``: imports the grants and services that owners revoked before the migration
- ``older_list``: whether this custodian knows what the operators revoked before the migration
- ``upgrade``: the last roster before the migration, and whether this custodian served under it
"""
