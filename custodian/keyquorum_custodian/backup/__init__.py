"""Backups of a custodian, and the return of a custodian that was restored from one (docs/spec/backup.md).

- ``create``: writes a backup while the custodian serves
- ``history``: the ledger's changes and newest leaves in a backup
- ``records``: which backups still contain which epochs' seeds
- ``restore``: creates a new custodian's folder from a backup
- ``rejoin``: proves to the others that the restored custodian serves nothing outdated
- ``unconfirmed_return``: asks the operator when too few others can testify
- ``joint_restore``: asks the admin once when others were lost too
"""
