"""Makes and changes rosters, which list the custodians and operators of a cluster.

- ``certificates``: new TLS certificates for the next roster
- ``editing``: makes rosters, changes them and signs them
- ``minimum_version``: the minimum cluster version of a new roster
- ``rekeying``: replaces a custodian's keys
- ``review``: finds a roster's previous version, and the signatures that it lacks
"""
