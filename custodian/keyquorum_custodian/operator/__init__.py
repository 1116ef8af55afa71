"""The operator's actions behind the ``keyquorum-custodian`` commands, on a running custodian or on its folder.

- ``client``: calls the running custodian
- ``backup_files``: writes, reads and checks backups and recipients' keys
- ``backup_answers``: answers an owner's request from a backup, without a cluster
- ``backup_owners``: decides what an owner may recover, by what a backup knows
- ``find_backups``: finds backup files that contain the seeds of an epoch
- ``ledger_alarms``: shows and clears alarms of the ledger
- ``policy_files``: installs policies, lists and revocations for a stopped custodian
- ``quarantine``: shows and lifts quarantine
- ``reachability``: says whether coordinators reach this custodian
"""
