"""Stores long-running services, and gives their agents leases.

- ``agents``: which agents may run a service, and why they stopped
- ``api``: long-running services, and the leases of their agents
- ``logs``: the end of their encrypted output
- ``store``: long-running services
- ``tables``: tables about long-running services
"""
