"""What a local cluster of release 0.1 to 0.3 needs.

- ``rosters``: migrates the cluster, in the roles of its operator and of all its admins
"""
