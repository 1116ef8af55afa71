"""Lets owners share data and authority with other people.

- ``approvals``: asks named people to approve releases, and gives approvals
- ``grants``: lets jobs open data sets
- ``reviews``: requests for grants, and the review of results
- ``teams``: who may act for an owner
- ``transfers``: the client's methods that pass an owner's name to an heir
"""
