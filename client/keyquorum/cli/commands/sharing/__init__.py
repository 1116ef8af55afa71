"""The commands for grants, reviews, teams, approvals and transfers.

- ``approval``: asks for the approval of releases, and gives it
- ``grant``: lets other owners' jobs open data sets
- ``grant_limits``: reads a grant's limits
- ``review``: requests for grants, and reviews
- ``team``: ``keyquorum team``
- ``transfer``: passes an owner's name to an heir, for that owner and for operators
"""
