"""The format of a custodian's backup, and the rules for a restored custodian (docs/spec/backup.md).

- ``file``: the encrypted, signed file
- ``records``: the records in it
- ``checks``: verifies a backup without restoring it
- ``recovery_statements``: what other custodians state to a restored one
- ``recovery_statement_checks``: what a restored custodian concludes from their statements
"""
