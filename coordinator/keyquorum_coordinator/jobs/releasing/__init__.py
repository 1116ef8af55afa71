"""Asks the custodians for a job's keys, and records what was asked and denied.

- ``releases``: passes custodians' answers to owners and workers
- ``evidence``: keeps the evidence of every release, for audits
- ``denials``: records denials in the ledger
- ``turns``: admits releases in turn by owner
"""
