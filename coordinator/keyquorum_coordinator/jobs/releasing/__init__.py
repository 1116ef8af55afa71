"""Asks the custodians for a job's keys, and records what was asked and denied.

- ``releases``: passes custodians' answers to owners and workers
- ``grants``: grants, and the data sets that a job may open
- ``subjects``: lists the stored data sets, grants and services for a status
- ``runs``: enters the runs of grants in the ledger
- ``evidence``: keeps the evidence of every release, for audits
- ``denials``: records denials in the ledger
"""
