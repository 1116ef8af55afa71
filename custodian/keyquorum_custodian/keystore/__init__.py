"""Everything a custodian stores on disk, and how it is unlocked.

- ``store``: the keystore's interface for all other modules
- ``database``: the SQLite file, in which every secret is encrypted
- ``schema``: the tables, and the migration of older files
- ``records``: ceremonies, epochs and approvals
- ``locked``: the values that can be read before the keystore is unlocked
- ``restore_state``: whether a restored custodian may act already
- ``rekey``: replaces the key that encrypts the secrets
- ``sealing``: the ways to unlock a keystore
- ``token_cleanup``: deletes wrapping keys that a PKCS#11 token no longer needs
- ``fencing_term``: the highest term that a coordinator has shown
"""
