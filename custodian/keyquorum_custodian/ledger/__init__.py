"""This custodian as a witness of the public ledger (docs/spec/ledger.md).

- ``witness``: accepts and cosigns checkpoints, and keeps proof of forks
- ``vouchers``: until when others have vouched for the same ledger
- ``store``: checkpoints, vouchers and alarms in the keystore
- ``reader``: reads every leaf
- ``changes``: what is in force by the changes among them
- ``from_backup``: the changes in a restored backup, and whether history was lost
- ``rival_rosters``: stops at a second roster of one version
- ``runs``: counts the runs of grants
- ``waiting``: counts waiting periods
- ``copies``: the newest leaves, for a coordinator that lost them
"""
