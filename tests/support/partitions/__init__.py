"""A cluster in network namespaces, which is killed, frozen and partitioned while callers use it.

- ``site``: the hosts and their servers
- ``schedule``: the faults, and their order for a seed
- ``people``: the callers' identities and clients
- ``load``: what the callers do during the faults
- ``journal``: the record of their operations
- ``audit``: compares the healed cluster with that record
"""
