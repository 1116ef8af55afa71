"""What works now, and what ends when. Clients, the coordinator's metrics and the custodians' metrics all use this.

- ``subjects``: the names of what can be released
- ``prospects``: whether a quorum would release it, from the custodians' verdicts
- ``calendar``: everything that ends
"""
