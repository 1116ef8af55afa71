"""What works now, and what ends when. Clients, the coordinator's metrics and the custodians' metrics all use this.

- ``subjects``: the names of what can be released
- ``verdicts``: whether a quorum would release it, from the custodians' verdicts
- ``serving``: whether a custodian serves, and what its backup covers
- ``storage``: the faults of the coordinator's storage, and what they stop
- ``findings``: the cluster's problems, and whether it is healthy, degraded or failing
- ``crashes``: the findings about background tasks that keep crashing
- ``calendar``: everything that ends
"""
