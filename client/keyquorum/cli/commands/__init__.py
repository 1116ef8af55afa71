"""The commands, with one module or package for each feature. Only the table of commands names them, in strings.

- ``audit``: reading the ledger, reports for auditors, and the independent witness
- ``cluster``: certificates and the key agent
- ``collateral``: the vendors' collateral and the issuers' keys
- ``console``: the web console
- ``data``: files and data sets
- ``documents``: documents that operators pass on as files
- ``drills``: drills
- ``gateway``: the HTTP gateway
- ``hardware``: evidence, measurements and enrolment
- ``jobs``: jobs and workers
- ``keys``: keys and their ceremonies
- ``policies``: policies and controls
- ``prepare``: preparing tables
- ``proposals``: joining a cluster, and proposing and signing its documents
- ``recovery``: recovery without a cluster
- ``recovery_copies``: backing up and restoring an identity
- ``recovery_dialogue``: the questions that those commands ask
- ``revocations``: revocations
- ``rosters``: rosters and quorum rules
- ``secrets``: small secrets and age
- ``services``: services
- ``sharing``: grants, reviews, teams, approvals and transfers
- ``status``: the status and the calendar
"""
