"""Optional programs that are built on the client. A reader of the client can skip them.

Only the table of commands and the public modules import this package.

- ``audit``: monitors the ledger, and writes reports
- ``collateral``: fetches the vendors' certificates and lists
- ``console``: the web console
- ``gateway``: serves keys to programs for Vault and Kubernetes
- ``prepare``: removes or protects sensitive data before a job uses it
- ``recovery``: opens data from the custodians' backups, without a cluster
"""
