"""Stores owners' encrypted data sets, and tracks which data depends on each epoch.

- ``catalogue``: the names and headers of stored data sets
- ``versions``: what a name means, and whether it may get another version
- ``retained_headers``: earlier headers that services and jobs still need
- ``blocks``: their ciphertext in the object store
- ``job_outputs``: outputs of jobs that their owners have not signed yet
- ``uses``: the jobs, services and grants that a change could stop
- ``stored_results``: the jobs that depend on an epoch
- ``notices``: passes on to custodians which files depend on an epoch
- ``notices_api``: which files depend on an epoch
- ``sealing_api``: sealing keys and grants
- ``sealing_tables``: the tables of sealing keys and grants
- ``store_api``: owners' stored data sets
- ``tables``: tables about owners' data
"""
