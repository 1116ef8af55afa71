"""What the coordinator needs for the data that releases 0.1 to 0.3 stored.

- ``next_roster``: drafts and installs the roster with which such a cluster migrates
- ``header_copies``: enters the copies of rewrapped headers that release 0.3 has left in the store
- ``unrecorded_changes``: has records written for what release 0.3 has changed in a shared database
"""
