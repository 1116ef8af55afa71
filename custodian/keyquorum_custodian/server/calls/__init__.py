"""Answers the calls to a running custodian.

- ``services``: releases, ceremonies and status
- ``release_stream``: answers the messages of a release stream
- ``late_answers``: answers that later requests have overtaken
- ``coordinators``: refuses coordinators that were replaced
- ``description``: describes the custodian to coordinators and to its admin
- ``statements``: what this custodian signs about the ledger's changes
- ``ledger_copies``: this custodian's checkpoint and copies of leaves, for coordinators that lost leaves
- ``drills``: the calls of drills
- ``advice``: says early what this custodian's policies would refuse
- ``collateral``: takes the vendors' newest revocations
- ``data_sets``: endorses sealing keys, and revokes grants
- ``data_notices``: stores owners' notices about their files
- ``restore``: backups, and checks after a restore
- ``renewal``: makes new keys for a running custodian
- ``operator_recovery``: replaces operators who lost their keys
- ``subjects``: finds what an operator wants to revoke
"""
