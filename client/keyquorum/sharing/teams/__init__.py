"""Who may act for an owner (docs/guides/owner/teams.md).

- ``methods``: the client's methods for delegations
- ``record``: a delegation, as the client shows it
- ``workload_profile``: writes the profile of a workload
"""
