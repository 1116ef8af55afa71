"""Approvals of releases (docs/guides/operator/approvals.md).

- ``methods``: the client's methods to ask, to list and to decide
- ``requests``: verifies a request, and describes it for the people who decide
"""
