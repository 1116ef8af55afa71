"""Lets jobs open data sets (docs/guides/owner/data.md).

- ``methods``: the client's methods for grants
- ``named_data``: finds the data sets that a job names, and describes grants
- ``transferred``: finds the grants and services that a transfer or a recovery has suspended
- ``code_grants``: finds a grant that needs a public manifest
"""
