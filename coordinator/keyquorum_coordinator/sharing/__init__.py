"""Stores and passes on the documents with which owners share data and authority.

- ``approval_requests``: finds the requests for approvals that concern an owner
- ``delegates``: the calls of members and workloads, and the listener for logins
- ``delegation_expiries``: when delegations end, for the calendar
- ``grant_runs``: enters the runs of grants in the ledger
- ``grants``: grants, and the data sets that a job may open
- ``held_results``: for whom a result is held
- ``issuer_keys``: the key sets of the issuers' fetchers
- ``review_tables``: requests for grants, and held results
- ``reviews_api``: requests for grants, held results and decisions
- ``revoked_rights``: marks the grants and services that the ledger has ended
- ``teams``: delegations and issuers
- ``transfers``: who acts for an owner, after a transfer
"""
